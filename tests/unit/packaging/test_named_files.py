"""A source file, a test or a folder of them exists if a page, a docstring or a comment names it."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = (".ci", "cluster", "deploy", "docs", "protos", "quorepo", "rpc", "storage", "tests")
TEXTS = {"", ".md", ".proto", ".py", ".service", ".sh", ".sql", ".toml", ".yaml", ".yml"}
DOCSTRING_OR_COMMENT = re.compile(r'""".*?"""|#[^\n]*', re.DOTALL)
FILE = re.compile(
    r"(?<![\w/.*{}<>$-])(?:\.\./)*((?:[\w-]+/)*[\w-]+\.(?:py|proto|sql|sh))(?![\w/(])"
)
FOLDER = re.compile(r"(?<![\w/.-])((?:cluster|rpc|storage|tests)/(?:\w+/)*\w+)\b(?!\.\w|/?[\w*{-])")
# Files of protobuf and etcd, and files in the repositories of examples.
FOREIGN = ("google/", "descriptor.proto", "rpc.proto", "src/", "apps/")


def paths_and_their_ends(paths):
    """A text may name `cluster/raft/pin.py` as `raft/pin.py` or `pin.py` too."""
    return {"/".join(path.parts[start:]) for path in paths for start in range(len(path.parts))}


def missing(file, known):
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".py":
        text = "\n".join(DOCSTRING_OR_COMMENT.findall(text))
    names = dict.fromkeys(FILE.findall(text) + FOLDER.findall(text))
    return [name for name in names if name not in known and not name.startswith(FOREIGN)]


def test_every_file_path_mentioned_in_docs_or_source_exists():
    below = (path for name in FOLDERS for path in (ROOT / name).rglob("*"))
    files = [p for p in (*ROOT.iterdir(), *below) if p.is_file() and p.parent.name != "__pycache__"]
    paths = [file.relative_to(ROOT) for file in files]
    known = paths_and_their_ends({*paths, *(folder for path in paths for folder in path.parents)})
    texts = [f for f in files if f.suffix in TEXTS and not re.search(r"^\.|_pb2", f.name)]
    texts.remove(Path(__file__).resolve())  # its examples name files that are gone
    assert ROOT / "docs/architecture.md" in texts
    assert [f"{f.relative_to(ROOT)}: {name}" for f in texts for name in missing(f, known)] == []


def test_check_detects_a_mention_of_a_missing_file_or_folder(tmp_path):
    known = paths_and_their_ends([Path("cluster/raft"), Path("cluster/raft/pin.py")])
    file = tmp_path / "module.py"
    file.write_text(
        '"""See `raft/pin.py`, cluster/raft/, state/pin.py and rpc/gone."""\n'
        'NAME = "data.py"  # as in gone.py, and in tests/test_*.py\n'
    )
    assert missing(file, known) == ["state/pin.py", "gone.py", "rpc/gone"]
