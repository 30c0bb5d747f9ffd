"""A forge that changes at random, and jobs that must get the same from it and from a cache."""

import contextlib
import http.client
import itertools
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from quorepo.types import MirrorFolder
from support.git import git, refs_in
from support.http_backend import backend
from support.importing import answer
from support.waiting import PATIENCE_S, eventually

CHANGES = (
    "push", "force_push", "pull_request", "delete", "tag", "odd_objects",
    "rename_default_branch", "move", "recreate", "revoke",
)  # fmt: skip
FAULTS = "error", "cut", "hang up", "slow"
KEPT = "prune", "unshallow", "deepen"  # these begin in an earlier job's clone
JOBS = "clone", "mirror", "shallow", "partial", "by id", "by name", "ls-remote", *KEPT
STEPS = "by id", "by name", "by id", "deepen", "deepen", "since", "all", "unshallow", "negotiate"
WORKSPACES = {"shallow": "", "blobless": "--filter=blob:none"}
_LARGE_BYTES = 20_000  # of a file that all commits share
_ORIGIN = "forge:app.git"  # each job says what this stands for


def shuffled(rng, choices):
    """Yields each choice once before any comes again, so that a short run has them all."""
    while True:
        yield from rng.sample(choices, len(choices))


def relay(handler, address, *, is_cut=False):
    """Answers with another server's answer, or with its first half."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as other:
        other.request(handler.command, handler.path, handler.body or None, dict(handler.headers))
        response = other.getresponse()
        body = response.read()
    handler.send_response(response.status)
    for name, value in response.getheaders():
        if name.lower() in ("content-type", "content-encoding", "location", "www-authenticate"):
            handler.send_header(name, value)
    handler.send_header("Content-Length", str(len(body)))
    handler.end_headers()
    handler.wfile.write(body[: len(body) // 2] if is_cut else body)
    handler.close_connection = is_cut
    return True


class Forge:
    """One repository, with a method for each of CHANGES."""

    def __init__(self, root, rng):
        self.root, self.rng, self.numbers = root, rng, itertools.count(1)
        self.commits = []
        self.recreate()

    def git(self, *arguments, text=""):
        return git(*arguments, cwd=self.bare, stdin=text.encode()).stdout.strip()

    def redirect(self, handler):
        """Leads from each former name to the present one."""
        _, name, rest = handler.path.split("/", 2)
        if is_former := not (self.root / name).exists():
            answer(handler, 307, Location=f"/{self.bare.name}/{rest}")
        return is_former

    def _write(self, kind, text):
        return self.git("hash-object", "-w", "--literally", "--stdin", "-t", kind, text=text)

    def _commit(self, ref, *parents, author="a <a@example.org>"):
        number = next(self.numbers)
        blobs = [self._write("blob", "-" * 80 + f"{n}\n") for n in (number, number // 4)]
        files = zip([*blobs, self.large], "abc", strict=True)
        tree = self.git("mktree", text="".join(f"100644 blob {o}\t{name}\n" for o, name in files))
        lines = [f"tree {tree}", *(f"parent {oid}" for oid in dict.fromkeys(parents))]
        lines += [f"{role} {author} {10**9 + number} +0000" for role in ("author", "committer")]
        self.commits.append(self._write("commit", "\n".join([*lines, "", "more\n"])))
        self.git("update-ref", ref, self.commits[-1])

    def _tag(self, kind, oid):
        name = f"v{self.rng.randrange(6)}"
        tagger = f"a <a@example.org> {next(self.numbers)} +0000"
        tag = self._write("tag", f"object {oid}\ntype {kind}\ntag {name}\ntagger {tagger}\n\nv\n")
        self.git("update-ref", f"refs/tags/{name}", tag)
        return tag

    def _tip(self):
        return self.git("rev-parse", "HEAD")

    def push(self):
        ref, oid = self.rng.choice(list(refs_in(self.bare, "refs/heads").items()))
        self._commit(ref, oid)
        self._commit(f"refs/heads/topic{self.rng.randrange(3)}", oid)

    def force_push(self):
        base = self.rng.choice(self.commits)
        self.git("update-ref", "HEAD", base)
        if self.rng.random() < 0.7:
            self._commit("HEAD", base)

    def pull_request(self):
        ref = f"refs/pull/{self.rng.randrange(3)}"
        self._commit(f"{ref}/head", self.rng.choice(self.commits))
        self._commit(f"{ref}/merge", self._tip(), self.commits[-1])

    def delete(self):
        others = sorted(refs_in(self.bare).keys() - {self.git("symbolic-ref", "HEAD")})
        for ref in self.rng.sample(others, (len(others) + 1) // 2):
            self.git("update-ref", "-d", ref)

    def tag(self):
        self.git("tag", "--force", f"v{self.rng.randrange(6)}", self.rng.choice(self.commits))
        self._tag("commit", self._tip())

    def odd_objects(self):
        self._commit("refs/heads/größe", self._tip(), author="a<a@example.org>")
        self._tag("blob", self._write("blob", f"key {next(self.numbers)}"))
        self._tag("tag", self._tag("commit", self.rng.choice(self.commits)))

    def rename_default_branch(self):
        is_main = self.git("symbolic-ref", "--short", "HEAD") == "main"
        self.git("branch", "--move", "main/v2" if is_main else "main")

    def move(self):
        self.bare = self.bare.rename(self.root / f"moved{next(self.numbers)}.git")

    def recreate(self):
        """Puts a new repository at the first path. One that has moved away goes on existing."""
        self.bare, self.former, self.commits = self.root / "app.git", self.commits, []
        shutil.rmtree(self.bare, ignore_errors=True)
        git("init", "--bare", "--initial-branch=main", str(self.bare))
        for key in "allowFilter", "allowAnySHA1InWant":
            self.git("config", f"uploadpack.{key}", "true")
        self.large = self._write("blob", random.Random(0).randbytes(_LARGE_BYTES).hex())
        for _ in range(3):
            self._commit("HEAD", *self.commits[-1:])
        self.revoke()  # for a minute, a token still gets what the forge has shown to it

    def revoke(self):
        self.token = f"Bearer job{next(self.numbers)}"


class Comparison:
    """Runs each job at the forge, and through a folder of the cluster."""

    def __init__(self, demo, client, folder, seed, decides, stack):
        self.demo, self.client, self.folder, self.decides = demo, client, folder, decides
        self.rng, self.steps, self.kept, self.token = random.Random(seed), [], {}, ""
        self.forge = Forge(folder / "forge", self.rng)
        self.sound, self.faulty, self.balancer = (
            stack.enter_context(backend(self.forge.root)) for _ in range(3)
        )
        self.nodes = [urlsplit(node.http).netloc for node in demo.nodes.values()]
        turns, self.faults = itertools.cycle(self.nodes), iter(())
        self.sound.instead, self.faulty.instead = self._admit, self._misbehave
        self.balancer.instead = lambda handler: relay(handler, next(turns))
        options = MirrorFolder(
            repositories=("app",),
            wait_s=PATIENCE_S,
            refuse_stale=True,
            on_demand=True,
            forge_decides=decides,
        )
        client.mirrors.add(f"{folder.name}/", self.faulty.url(""), "pull", folder=options)

    def _admit(self, handler):
        """Accepts the forge's token with any suffix, so that each step can have its own."""
        if handler.headers.get("Authorization", "").partition(".")[0] == self.forge.token:
            return self.forge.redirect(handler)
        answer(handler, 401)
        return True

    def _misbehave(self, handler):
        fault = next(self.faults, "")
        if fault == "error":
            answer(handler, 502)
        elif fault == "hang up":
            handler.close_connection = True
        else:
            until, count = time.monotonic() + 0.5, len(self.sound.seen) + 3
            while fault == "slow" and len(self.sound.seen) < count and time.monotonic() < until:
                time.sleep(0.01)  # later requests overtake this one
            relay(handler, self.sound.address, is_cut=fault == "cut")
        return True

    def _git(self, address, *arguments, token="", **more):
        base, header = f"http://{address}/", token or self.forge.token
        if address != self.sound.address:
            base += f"{self.folder.name}/"
            header = header if self.decides else f"Bearer {self.demo.token}"
        settings = (
            "-c",
            f"url.{base}.insteadOf=forge:",
            "-c",
            f"http.extraHeader=Authorization: {header}",
        )
        return git(*settings, *arguments, check=False, timeout_s=2 * PATIENCE_S, **more)

    def _replace_token(self):
        def admitted(token):
            return [
                not self._git(n, "ls-remote", _ORIGIN, token=token).returncode for n in self.nodes
            ]

        revoked, self.token = self.token, self.forge.token
        assert not any(admitted(revoked or "Bearer never valid"))
        if not self.decides:
            self.client.mirrors.resume(f"{self.folder.name}/", authorization=self.forge.token)
        eventually(lambda: all(admitted(self.forge.token)), what="all nodes know the folder")

    def _commands(self, kind):
        forge, choice = self.forge, self.rng.choice
        some = choice(["--depth=1", "--filter=blob:none", "--filter=tree:0", "--no-tags"])
        oid, ref = (
            choice([*forge.commits[-6:], *forge.former[-2:], "1" * 40]),
            choice([*refs_in(forge.bare)]),
        )
        new = "init", f"remote add origin {_ORIGIN}"
        return {
            "clone": [f"clone {choice(['', '--single-branch'])} {_ORIGIN} ."],
            "mirror": [f"clone --mirror {_ORIGIN} ."],
            "shallow": [f"clone --depth=1 {choice(['', '--no-single-branch'])} {_ORIGIN} ."],
            "partial": [f"clone --filter={choice(['blob:none', 'tree:0'])} {_ORIGIN} ."],
            "by id": [*new, f"fetch {some} origin {oid}", f"checkout {oid}"],
            "by name": [*new, f"fetch {some} origin +{ref}:refs/job"],
            "ls-remote": ["init", f"ls-remote {choice(['--symref', '--tags'])} {_ORIGIN}"],
            "prune": ["fetch --prune --prune-tags --force origin"],
            "unshallow": ["fetch --prune --unshallow origin"],
            "deepen": ["fetch --prune --depth=2 origin"],
        }[kind]

    def _result(self, job, address):
        """Returns all that the job has got, or None if it failed; and git's last words."""
        number, kind, version, commands, _ = job
        place = self.folder / f"{number}-{'there' if address == self.sound.address else 'here'}"
        shutil.rmtree(place, ignore_errors=True)
        if kind in KEPT:
            shutil.copytree(self.kept[kind], place)
        place.mkdir(exist_ok=True)
        for command in commands:
            done = self._git(
                address, "-c", f"protocol.version={version}", *command.split(), cwd=place
            )
            if done.returncode:
                return None, done.stderr
        shown = "for-each-ref", "branch", "rev-list --all --parents --objects --missing=print"
        lines = [sorted(git(*each.split(), cwd=place).stdout.splitlines()) for each in shown]
        files = [file.read_text() for file in sorted(place.glob("[ab]"))]
        return (done.stdout, lines, files), done.stderr

    def _keep(self, kind):
        self.kept[kind] = self.folder / f"kept{next(self.forge.numbers)}"
        depth = () if kind == "prune" else ("--depth=1", "--no-single-branch")
        self._git(self.sound.address, "clone", *depth, _ORIGIN, self.kept[kind]).check_returncode()

    def _compare(self, jobs, faults):
        """Runs the jobs at once. A fault may fail one, but never changes its result."""
        with ThreadPoolExecutor(len(jobs)) as pool:
            expected = list(pool.map(lambda job: self._result(job, self.sound.address), jobs))
            self.faults = iter(faults)
            results = list(pool.map(lambda job: self._result(job, job[-1]), jobs))
            self.faults = iter(())
        for job, there, first in zip(jobs, expected, results, strict=True):
            is_excused = first[0] is None and sum(f not in ("", "slow") for f in faults) > 1
            here = self._result(job, job[-1]) if is_excused else first
            assert here[0] == there[0], f"{job}\nthe cache: {here}\nthe forge: {there}"
            number, kind, *_ = job
            assert there[0] or kind in ("by id", *KEPT), there[1]
            if kind == "unshallow":
                self._keep(kind)
            elif kind in KEPT and here[0]:
                self.kept[kind] = self.folder / f"{number}-here"

    def _step_commands(self, kind, options):
        forge, choice = self.forge, self.rng.choice
        fetch, oid = f"fetch --force --no-tags {options} origin", choice(forge.commits[-4:])
        ref, mine = choice([*refs_in(forge.bare, "refs/heads")]), f"refs/job/{next(forge.numbers)}"
        date = forge.git("log", "-1", "--format=%ct", oid)
        return {
            "by id": [f"{fetch} --depth=1 {oid}:{mine}", f"checkout {oid}"],
            "by name": [f"{fetch} --depth={choice([1, 2])} {ref}:{mine}", f"checkout {mine}"],
            "deepen": [f"{fetch} --deepen={choice([1, 2, 20])} {ref}:{mine}"],
            "since": [f"{fetch} --shallow-since={date} {oid}:{mine}"],
            "all": [f"{fetch} --prune"],
            "unshallow": [f"{fetch} --unshallow {ref}:{mine}"],
            "negotiate": ["fetch --negotiate-only --negotiation-tip=refs/job/* origin"],
        }[kind]

    def _step(self, place, address, command):
        """Runs a command with a new token. Returns its result, its packs' bytes, and its words."""
        number = next(self.forge.numbers)
        (trace := self.folder / f"packs{number}").touch()
        done = self._git(
            address, *command.split(), token=f"{self.forge.token}.{number}", cwd=place,
            environment={"GIT_TRACE_PACKFILE": str(trace)},
        )  # fmt: skip
        shown = {
            "output": done.stdout,
            "refs": git("for-each-ref", cwd=place).stdout,
            "boundary": "".join(file.read_text() for file in place.glob(".git/shallow")),
            "objects": git("cat-file", "--batch-all-objects", "--batch-check", cwd=place).stdout,
        }
        # git's server also names ends that it never sends.
        ends = [oid for oid in shown["boundary"].split() if oid in shown["objects"]]
        shown["boundary"] = "\n".join(ends)
        result = {(what, line) for what, text in shown.items() for line in text.splitlines()}
        return result | {("failed", bool(done.returncode))}, trace.stat().st_size, done.stderr

    def _above_boundary(self, place, words):
        """Returns the commits that a fetch's ref or a local one reaches within the boundary."""
        ref = words.split()[-1].partition(":")[0]
        found = self.forge.git("--shallow-file", str(place / ".git/shallow"), "rev-list", ref)
        found += "\n" + git("rev-list", "--all", cwd=place).stdout
        return {("boundary", oid) for oid in found.split()}

    def _with_omitted_acks(self, here, there, said_there):
        """Completes the result of a newer git, which acknowledges no parent of an acknowledged
        commit. A shallow client may then run out of haves, and fail."""
        known = [oid for what, oid in there if what == "output"]
        if "expected 'acknowledgments'" in said_there and ("failed", False) in here:
            there = there - {("failed", True)} | {("failed", False)}
            known = [oid for what, oid in here if what == "output"]  # the forge must have them
        implied = self.forge.git("rev-list", *known).split() if known else ()
        return there | (here & {("output", oid) for oid in implied})

    def reuse_workspaces(self, rounds):
        """Runs each step in a workspace and in its copy. Each request reaches another node."""
        rng, forge, copy = self.rng, self.forge, self.folder / "copy"
        changes = shuffled(rng, ["push", "push", "pull_request", "force_push", "delete"])
        kinds = {name: itertools.chain(["by name"], shuffled(rng, STEPS)) for name in WORKSPACES}
        for name in WORKSPACES:
            git("init", str(self.folder / name))
            git("remote", "add", "origin", _ORIGIN, cwd=self.folder / name)
        for _, name in itertools.product(range(rounds), WORKSPACES):
            getattr(forge, change := next(changes))()
            kind, place = next(kinds[name]), self.folder / name
            version = 2 if kind == "negotiate" else rng.choice([0, 2, 2])
            for words in self._step_commands(kind, WORKSPACES[name]):
                command = f"-c protocol.version={version} {words}"
                self.steps.append(f"{change}; {name}: {command}")
                shutil.copytree(place, copy)
                above = self._above_boundary(place, words) if kind == "deepen" else set()
                there, bytes_there, said_there = self._step(copy, self.sound.address, command)
                here, bytes_here, said = self._step(place, self.balancer.address, command)
                if lost := (there - here) & above:  # up to 2.53, git's --deepen took history away
                    there = there - lost | {one for one in here if one[0] == "objects"}
                if kind == "negotiate":
                    there = self._with_omitted_acks(here, there, said_there)
                assert here == there, f"{here - there=}\n{there - here=}\n{said}\n{said_there}"
                assert bytes_here < bytes_there + _LARGE_BYTES / 5, (bytes_here, bytes_there)
                assert ("failed", False) in there or kind in ("unshallow", "negotiate"), said_there
                shutil.rmtree(copy)

    def run(self, rounds):
        rng, forge = self.rng, self.forge
        changes, kinds, faults = (shuffled(rng, each) for each in (CHANGES, JOBS, FAULTS))
        ways = shuffled(rng, [*self.nodes, *[self.balancer.address] * 3])
        for kind in KEPT:
            self._keep(kind)
        for number in range(rounds):
            for change in itertools.islice(changes, rng.randint(2, 3)):
                self.steps.append(change)
                getattr(forge, change)()
            if self.token != forge.token:
                self._replace_token()
            jobs = [
                (next(forge.numbers), kind, rng.choice([0, 2, 2]), self._commands(kind), next(ways))
                for kind in itertools.islice(kinds, 3)
            ]
            trouble = [""] * rng.randrange(6) + [next(faults) for _ in range(rng.choice([1, 4]))]
            self.steps.append(f"{jobs} with {(trouble := trouble if number % 2 else [])}")
            self._compare(jobs, trouble)


def compare_with_forge(demo, client, folder, seed, rounds, *, decides):
    """Adds a cache with the name of `folder`. Five rounds have each change and each kind of job."""
    with contextlib.ExitStack() as stack:
        comparison = Comparison(demo, client, folder, seed, decides, stack)
        try:
            comparison.run(rounds)
            comparison.reuse_workspaces(2 * rounds)
        except AssertionError as error:
            error.add_note("\n".join([f"seed {seed}, nodes {comparison.nodes}", *comparison.steps]))
            raise
        finally:
            client.mirrors.remove(f"{folder.name}/")
