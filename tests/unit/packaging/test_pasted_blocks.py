"""Each block of the manual or of `--help` that deletes or overwrites is safe to paste.

The shell is real and all programs are stubs, so that each call can fail in turn.
CONTRIBUTING.md says how to write such a block.
"""

import os
import re
import tempfile
from pathlib import Path

import pytest
from support.pasting import ROOT, paste, shell_blocks

DESTRUCTIVE = re.compile(
    r"(?<![\w-])(rm|mv|dd|shred|truncate|delete|purge|uninstall|forget|webhook skip|token revoke"
    r"|(user|mirror|webhook|rule|node) remove|git .*(rebase|clean|push .*(--mirror|-f|--prune))"
    r"|--(yes|force|hard|erase|overwrite|grace|delete|volumes)|-keyout|genpkey .*-out"
    r"|install .*dev.(null|stdin)|tar (?!.*--keep-old-files).*-x\w*|sed -i)(?![\w-])"
)
WRITES_A_FILE = re.compile(r"\s>\|? ?[^\s>&]")
# Temporary files, and output that the same command can produce again.
DISPOSABLE = re.compile(
    r"temporary|\.new$|^answer$|dev.null|node\.log|(jwks|schema)\.json|\.fish$|hold\.conf"
    r"|^record\.(old|json)$"
)
# A reinstalled release has a new token and CA, so a second paste has to replace these copies.
REFETCHED = re.compile(r"git-quorepo.(admin-token|ca\.pem)")

# Stubs keep no state, so they cannot show what a second paste does to a cluster.
LOSES_DATA = re.compile(
    r"rm -\w*r|delete (pvc|namespace)|push .*(--mirror|--force|--prune|-f\b)|--hard|--volumes"
    r"|(delete|purge|--erase) .*--yes|mirror .*--overwrite"
)
WHY_A_SECOND_PASTE_IS_SAFE = {
    "network.md: Replace the CA": "stops because the new CA's folder is gone",
    "kubernetes.md: Grow and shrink": "the claims are gone",
    "mirrors.md: Remove a leaked secret": "it drops only another cached copy",
    "mirrors.md: With a backup": "it drops only another cached copy",
    "kubernetes.md: A lost volume": "a majority is ready without this pod",
    "kubernetes.md: The release is still there": "stops without the hold",
    "kubernetes.md: Start the new cluster": "stops without the hold",
    "kubernetes.md: The first site returns": "stops without the hold",
    "kubernetes.md: Uninstall": "the claims are gone",
    "security.md: 2. Rewrite and push": "clones again, and finds no secret",
    "security.md: 3. Remove it from the nodes": "nothing is unreachable",
    "security.md: 5. Remove it from the backup": "makes another copy first",
    "recovery.md: The first site returns": "stops because the export exists",
    "tutorial.md: 4. Undo a force push": "pushes the same commit",
}

STUBS = r"""
PATH=$PWD/none
command_not_found_handle() {
  local call="$*"; call=${call//"$PWD"}; call=${call//$'\n'}
  echo "$call" >> ../calls
  [[ $call != "$FAILING" ]] || return 2
  set +e; trap '' PIPE  # the next stub of a pipeline may already have exited
  if [[ $1 = mktemp ]]; then echo temporary; else echo output; fi
  return 0
}
enable -n cd pushd kill source . command
test() { [[ $1 = -[sefd] ]] || builtin test "$@"; }
base64() { local line; read -r line; printf %s "$line"; }
"""
ASSUMED_TO_WORK = ("tr ", "cut ", "sha256sum", "sed -n ", "id ")


def destructive_blocks():
    pages = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("deploy/**/*.md")]
    return [
        (f"{page.name}: {heading}", block)
        for page in sorted(pages)
        for heading, block in shell_blocks(page)
        if DESTRUCTIVE.search(block) or WRITES_A_FILE.search(block)
    ]


BLOCKS = destructive_blocks()


def paste_with_stubs(block, variables, files=(), failing=""):
    """Returns the block's calls, and the files that matter afterwards with their content."""
    # Without slashes and `cd`, a block reaches no program and no file outside its folder.
    confined = re.sub(r" < [^\s)]+", "", block).replace("/", "+")
    environment = dict.fromkeys(variables, "value")
    environment |= {"PATH": os.environ["PATH"], "FAILING": failing}
    with tempfile.TemporaryDirectory() as root:
        home, calls = Path(root, "home"), Path(root, "calls")
        home.mkdir()
        calls.touch()
        for name in files:
            (home / name).write_text("old")
        assert "syntax error" not in paste(STUBS + confined, home, environment).stderr
        kept = {f.name: f.read_text() for f in home.iterdir() if not DISPOSABLE.search(f.name)}
        return calls.read_text().splitlines(), kept


def destructive(calls):
    harmless = re.compile(r"--dry-run| node add |^rm -rf temporary$")
    return [call for call in calls if DESTRUCTIVE.search(call) and not harmless.search(call)]


def faults(block, *, is_a_sequence=True):
    """Yields what a block destroys when pasted twice, after a failure, or without a variable."""
    variables = set(re.findall(r"\$\{?([A-Z_]+)\b", block)) - {"PWD", "HOME"}
    calls, files = paste_with_stubs(block, variables)
    if LOSES_DATA.search(block):
        assert any(map(LOSES_DATA.search, destructive(calls))), "the stubs stop the block early"

    if files:
        for name, content in paste_with_stubs(block, variables, files)[1].items():
            if not content.startswith("old") and not REFETCHED.search(name):
                yield f"a second paste overwrites {name}"

    for name in variables:
        made, written = paste_with_stubs(block, variables - {name})
        if harm := [*destructive(made), *written]:
            yield f"without {name}: {harm}"

    for call in dict.fromkeys(calls) if is_a_sequence else ():
        if call.startswith(ASSUMED_TO_WORK):
            continue
        made, _ = paste_with_stubs(block, variables, failing=call)
        if harm := destructive(made[made.index(call) + 1 :]):
            yield f"after `{call}` failed: {harm}"
        if files:
            for name, content in paste_with_stubs(block, variables, files, call)[1].items():
                if not content.startswith("old") and content != files[name]:
                    yield f"a failed `{call}` damages {name}"

    if re.search(r"(?s)--dry-run.*(--yes|--cluster-name)", block):
        yield "nobody can read the dry run in time"


@pytest.mark.parametrize(("place", "block"), BLOCKS, ids=[place for place, _ in BLOCKS])
def test_pasting_a_shell_block_from_the_manual_destroys_no_data_by_accident(place, block):
    is_help = place.startswith("cli.md")  # its examples are alternatives, so each must ask
    assert list(faults(block, is_a_sequence=not is_help)) == []
    assert not (is_help and re.search("--yes|--grace|--cluster-name", block))


def test_each_destructive_shell_block_in_the_manual_is_listed_as_safe_to_paste_twice():
    places = [place for place, block in BLOCKS if LOSES_DATA.search(block)]
    assert sorted(places) == sorted(WHY_A_SECOND_PASTE_IS_SAFE)


def test_advice_to_create_a_secret_overwrites_no_file():
    paths = [path for name in ("storage", "cluster", "rpc") for path in (ROOT / name).rglob("*.py")]
    advice = [
        line
        for path in [*paths, *ROOT.glob("docs/*.md")]
        for line in path.read_text(encoding="utf-8").splitlines()
        if "openssl rand" in line and re.search(r"> ?\w", line)
    ]
    assert advice
    assert [line for line in advice if "set -C" not in line] == []


@pytest.mark.parametrize(
    ("block", "fault"),
    [
        ("git clone a b\ngit -C b push --mirror c", "after `git clone a b` failed"),
        ("for n in 1 2; do copy $n || break; done && rm key", "after `copy 1` failed"),
        ("quorepo user add ada > token", "a second paste overwrites token"),
        ("get | base64 -d > git-quorepo/admin-token", "a failed `get` damages"),
        (': "${NAME:?}"\nquorepo repo delete "a$NAME"', "without NAME"),
        ("quorepo restore --dry-run && quorepo restore --yes", "the dry run"),
    ],
)
def test_check_detects_an_unsafe_shell_block(block, fault):
    assert fault in "\n".join(faults(block))


@pytest.mark.parametrize("block", ["set -e\ncopy\nrm a", "copy || exit\nrm a"])
def test_check_rejects_a_shell_block_that_would_close_the_users_terminal(block):
    with pytest.raises(AssertionError, match="the block "):
        list(faults(block))
