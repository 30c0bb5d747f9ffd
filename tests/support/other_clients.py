"""Git clients as command lines, which all take git's own words.

`tests/clients/install.sh` gets them.
"""

import atexit
import dataclasses
import functools
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import pytest

from support.git import ENVIRONMENT, WorkTree
from support.ssh import needs_openssh, with_key
from support.waiting import PATIENCE_S

ROOT = Path(__file__).parents[2]
INSTALLED = ROOT / "build/clients"
_DRIVERS = ROOT / "tests/clients"


def installed(name: str) -> Path:
    """Where `make clients` put a client."""
    place = INSTALLED / name
    if not place.exists():
        missing = INSTALLED / f"{name.split('/')[0]}.missing"
        why = missing.read_text().strip() if missing.exists() else "run `make clients`"
        pytest.skip(f"{name} is not there: {why}")
    return place


@dataclasses.dataclass(frozen=True)
class Client:
    """`clone [--depth N] URL DIRECTORY`, `fetch origin` and `push origin REFSPEC…`."""

    name: str
    argv: Callable[[Path], list[str]]  # of a home directory; skips the test where it is missing
    diverged: str  # its words for a push that is no fast-forward
    missing: str  # … a repository that is not there
    unauthorized: str  # … a wrong token
    ways: tuple[str, ...] = ("http", "ssh")


def _go_git(_home: Path) -> list[str]:
    return [str(installed("gogit"))]


def _released_git(version: str) -> Callable[[Path], list[str]]:
    return lambda _home: [str(installed(f"git-{version}/.complete").parent / "bin/git")]


@functools.cache
def _jgit_class_path() -> str:
    """Compiles the driver once: Java's launcher for source files would do that at each start."""
    jars = installed("jgit/.complete").with_name("*")
    classes = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, classes)
    source = _DRIVERS / "jgit/GitCommands.java"
    subprocess.run(["javac", "-cp", jars, "-d", classes, source], check=True)
    return f"{classes}:{jars}"


def _jgit(home: Path) -> list[str]:
    # Short-lived: compiled no further than the first tier, with little memory, and without loading
    # hundreds of ciphers for SSH.
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m"]
    settings = {
        "user.home": home,
        "org.apache.sshd.security.provider.BC.enabled": "false",
    }
    options += [f"-D{name}={value}" for name, value in settings.items()]
    return ["java", *options, "-cp", _jgit_class_path(), "GitCommands"]


def _isomorphic_git(_home: Path) -> list[str]:
    modules = installed("isomorphic-git/.complete").with_name("node_modules")
    return ["env", f"NODE_PATH={modules}", "node", str(_DRIVERS / "isomorphic-git/main.mjs")]


def _python(driver: str) -> Callable[[Path], list[str]]:
    return lambda _home: [sys.executable, str(_DRIVERS / driver)]


_NO_SUCH = "repository 'no/such' does not exist"  # these two are the server's own words
_UNKNOWN = "unknown token; pass a token as the password"
_OF_GIT = "! [rejected]        main -> main (fetch first)", _NO_SUCH, _UNKNOWN
CLIENTS = (
    Client("git-2.12", _released_git("2.12.2"), *_OF_GIT),  # the oldest that can be had
    Client("git", lambda _home: ["git"], *_OF_GIT),
    Client("git-2.56", _released_git("2.56.0"), *_OF_GIT),
    Client(
        "go-git", _go_git,
        "non-fast-forward update: refs/heads/main", _NO_SUCH, _UNKNOWN,
    ),
    Client(
        "jgit", _jgit,
        "refs/heads/main: REJECTED_NONFASTFORWARD", "not found", "Authentication is required",
    ),
    Client(
        "libgit2", _python("libgit2.py"),
        "contains commits that are not present locally", "unexpected http status code: 404",
        "the server does not take the credential",
    ),
    Client(
        "dulwich", _python("dulwich_porcelain.py"),
        "DivergedBranches", "NotGitRepository", "No valid credentials provided",
    ),
    Client(
        "isomorphic-git", _isomorphic_git,
        "PushRejectedError", _NO_SUCH, _UNKNOWN, ways=("http",),
    ),
)  # fmt: skip
BY_NAME = {client.name: client for client in CLIENTS}
# It reads another form of a push's report, in a side band.
GO_GIT_WITH_PROGRESS = dataclasses.replace(
    BY_NAME["go-git"], name="go-git-progress", argv=lambda home: [*_go_git(home), "--progress"]
)


def each_way(clients: Iterable[Client] = CLIENTS) -> pytest.MarkDecorator:
    """Runs a test with each `client`, over each `way` that it has."""
    marks = {"http": (), "ssh": needs_openssh}
    cases = [
        pytest.param(client, way, id=f"{client.name}-{way}", marks=marks[way])
        for client in clients
        for way in client.ways
    ]
    return pytest.mark.parametrize(("client", "way"), cases)


def ten_commits(path: Path) -> WorkTree:
    """With deltas on main, an annotated tag, a second branch."""
    work = WorkTree(path)
    work.fill(_ten_commits)
    return work


def _ten_commits(work: WorkTree) -> None:
    lines = [f"line {number}\n" for number in range(800)]
    for number in range(10):
        lines[number * 70] = f"changed in {number}\n"
        work.commit(
            f"change {number}", {"text.txt": "".join(lines), f"d{number % 3}/n": f"{number}"}
        )
    work.git("tag", "--annotate", "--message=first", "v1", "HEAD~5")
    work.git("branch", "topic", "HEAD~2")


class Program:
    """A client as its user has it: a home directory, and a key where it goes over SSH."""

    def __init__(self, client: Client, home: Path, key: Path | None = None) -> None:
        self._argv = client.argv(home)
        self._environment: Mapping[str, str] = {**ENVIRONMENT, "HOME": str(home)}
        if key is not None:
            self._environment = {**self._environment, **with_key(key), "QUOREPO_KEY": str(key)}
            settings = home / ".ssh"  # what JGit reads
            settings.mkdir(parents=True)
            (settings / "known_hosts").touch()
            (settings / "config").write_text(
                f"Host *\n  IdentityFile {key}\n  StrictHostKeyChecking no\n"
            )

    def __call__(
        self, *arguments: str | Path, cwd: Path | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Its output, as the user sees it, is all in `stdout`."""
        done = subprocess.run(
            [*self._argv, *map(str, arguments)],
            cwd=cwd,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert not check or done.returncode == 0, done.stdout
        return done
