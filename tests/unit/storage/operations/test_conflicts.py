"""Conflicts have git's paths and texts, and resolutions complete the merge or are refused."""

import random
from collections.abc import Mapping
from pathlib import Path

import pytest
from support.git import git
from support.repositories.moved_files import commit_of
from support.repositories.packing import PackStore, git_bytes

from quorepo.storage.errors import InvalidArgument, Rejected
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations import line_changes
from quorepo.storage.operations.conflicts import (
    TEXT_BYTES_MAX,
    Conflict,
    NoText,
    Resolution,
    Resolved,
    Texts,
)
from quorepo.storage.operations.line_merges import merge_lines
from quorepo.storage.operations.merging import NOBODY, CleanMerge, Conflicts, Merge, check_merge
from quorepo.storage.operations.new_objects import NewObjects

Files = Mapping[str, bytes]


def text(name: str, **edits: str) -> bytes:
    """Twenty lines; `n3="x"` replaces the line 3."""
    return "".join(edits.get(f"n{n}", f"{name} {n}") + "\n" for n in range(20)).encode()


class Sides:
    """The branches `ours` and `theirs`, in git and in a store of ours."""

    def __init__(self, folder: Path, base: Files, ours: Files, theirs: Files) -> None:
        self._folder, self._git_dir = folder, folder / "git"
        git("init", "--bare", "--quiet", str(self._git_dir))
        lines = commit_of("base", 1, 0, base)
        lines += commit_of("ours", 2, 1, ours) + commit_of("theirs", 3, 1, theirs)
        git_bytes("fast-import", "--quiet", cwd=self._git_dir, stdin=b"\n".join(lines) + b"\n")
        self._store = PackStore(folder / "data")
        self._store.add(self.git("pack-objects", "--all", "--stdout", "-q"))

    def git(self, *arguments: str) -> bytes:
        return git_bytes(*arguments, cwd=self._git_dir, check=False)

    def _merge(self, resolved: Resolved | None, paths: tuple[bytes, ...] = ()):
        objects = NewObjects(self._store.packs)
        ours, theirs = map(bytes.fromhex, self.git("rev-parse", "ours", "theirs").decode().split())
        spec = Merge(ours, theirs, "commit", NOBODY, NOBODY, b"", resolved=resolved)
        texts = Texts(frozenset(paths), (b"ours", b"theirs"))
        return check_merge(objects, spec, self._folder / "tmp" / "merge", texts), objects

    def conflicts(self, *paths: bytes) -> dict[str, Conflict]:
        made, _ = self._merge(None, paths)
        assert isinstance(made, Conflicts)
        return {conflict.path.decode(): conflict for conflict in made.first}

    def resolve(self, choices: Mapping[str, str | bytes], *, allow_markers: bool = False):
        """Returns a function that reads a file of the result; bytes are a path's content."""
        resolutions = [
            Resolution(
                path.encode(), *([choice] if isinstance(choice, str) else ["content", choice])
            )
            for path, choice in choices.items()
        ]
        made, objects = self._merge(Resolved(resolutions, allow_markers))
        assert isinstance(made, CleanMerge)

        def read(path: str) -> bytes | None:
            entry = objects.history.entry(made.tree, path.encode().split(b"/"))
            return entry and objects.get(entry[1])[1]

        return read

    def merge_of_git(self) -> tuple[str, list[str]]:
        options = ("--write-tree", "--name-only", "--no-messages")
        tree, *paths = self.git("merge-tree", *options, "ours", "theirs").decode().split()
        return tree, paths


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Sides:
    base = {name: text(name) for name in ("both", "gone", "old", "split", "lost", "clean")}
    base |= {"binary": b"\0", "title": b"Heading\n=======\na\n"}
    shared = {"both": text("both", n3="o", n15="o only"), "clean": text("clean", n1="o")}
    ours = shared | {
        "added": b"same\nours\n\xff",
        "binary": b"\0o",
        "title": b"Heading\n=======\no\n",
        "gone": text("gone", n1="o"),
        "new": text("old", n5="o"),
        "left": text("split"),
        "found": text("lost"),
        "place": b"a file\n",
    }
    theirs = {
        "both": text("both", n3="t"),
        "clean": text("clean", n18="t"),
        "added": b"same\ntheirs\n",
        "binary": b"\0t",
        "title": b"Heading\n=======\nt\n",
        "old": text("old", n5="t"),
        "right": text("split"),
        "place/inner": b"in a folder\n",
    }
    return Sides(tmp_path_factory.mktemp("sides"), base, ours, theirs)


KINDS = {
    "added": "add_add",
    "both": "content",
    "binary": "content",
    "title": "content",
    "new": "content",
    "gone": "modify_delete",
    "split": "rename",
    "left": "rename",
    "right": "rename",
    "found": "rename",
    "place": "file_folder",
}
THEIRS = dict.fromkeys(KINDS, "theirs")


def test_conflict_paths_and_texts_match_git(sides: Sides) -> None:
    conflicts, (tree, paths) = sides.conflicts(), sides.merge_of_git()
    assert {path: conflict.kind for path, conflict in conflicts.items()} == KINDS
    assert list(conflicts) == [path.removesuffix("~ours") for path in paths]
    for path in ("added", "both", "new", "title"):
        assert conflicts[path].text == sides.git("cat-file", "blob", f"{tree}:{path}")
    assert b"<<<<<<< ours:new\n" in conflicts["new"].text
    assert conflicts["binary"].no_text == NoText.BINARY
    assert conflicts["gone"].no_text == conflicts["place"].no_text == NoText.NO_LINES


def test_resolutions_complete_the_merge(sides: Sides) -> None:
    title = b"Heading\n=======\nboth\n"
    choices = {"both": b"by hand\n", "title": title, "gone": "ours", "added": "delete"}
    read = sides.resolve(THEIRS | choices)
    assert {path: read(path) for path in (*KINDS, "clean", "old") if path != "place"} == {
        **dict.fromkeys(("added", "split", "left", "found", "old")),
        "both": b"by hand\n",
        "title": title,
        "binary": b"\0t",
        "gone": text("gone", n1="o"),
        "new": text("old", n5="t"),
        "right": text("split"),
        "clean": text("clean", n1="o", n18="t"),
    }
    assert read("place/inner") == b"in a folder\n"


def test_incomplete_or_invalid_resolutions_are_refused(sides: Sides) -> None:
    marked = sides.conflicts()["both"].text
    for choices, error, words in (
        ({p: c for p, c in THEIRS.items() if p != "gone"}, InvalidArgument, "missing for 'gone'"),
        (THEIRS | {"clean": "ours"}, InvalidArgument, "no conflict for 'clean'"),
        (THEIRS | {"both": marked}, InvalidArgument, "'both' still has .* '<<<<<<< ours'"),
        (THEIRS | {"both": b"a\r\n=======\r\nb\r\n"}, InvalidArgument, "still has"),
        (THEIRS | {"place": "ours"}, Rejected, "file/folder conflict: 'place'"),
    ):
        with pytest.raises(error, match=words):
            sides.resolve(choices)
    assert sides.resolve(THEIRS | {"both": marked}, allow_markers=True)("both") == marked


def test_conflict_texts_are_size_limited_and_large_files_are_still_merged(tmp_path: Path) -> None:
    def files(first: bytes, last: bytes, clean: tuple[bytes, bytes]) -> Files:
        half = b"".join(b"%09999d\n" % n for n in range(TEXT_BYTES_MAX // 20_000 + 1))
        return {
            ".gitattributes": b"b conflict-marker-size=9\n",
            **dict.fromkeys("ab", first + half),
            "huge": half * 2 + last,
            "clean": clean[0] + half * 2 + clean[1],
        }

    base, ours = files(b"", b"", (b"", b"")), files(b"o\n", b"o\n", (b"o\n", b""))
    sides = Sides(tmp_path, base, ours, files(b"t\n", b"t\n", (b"", b"t\n")))
    causes = {path: conflict.no_text for path, conflict in sides.conflicts().items()}
    assert causes == {"a": None, "b": NoText.LEFT_OUT, "huge": NoText.TOO_LARGE}
    assert sides.conflicts(b"b")["b"].text.startswith(b"<<<<<<<<< ours\no\n=========\nt\n")
    assert sides.resolve(dict.fromkeys(causes, "ours"))("clean") == ours["clean"] + b"t\n"


def random_texts(chance: random.Random) -> list[bytes]:
    """An ancestor and two edits of it, with lines that repeat as in code."""
    end, words = chance.choice([b"\n", b"\n", b"\r\n"]), chance.choice([8, 40, 400])

    def lines(count: int) -> list[bytes]:
        return [b"%d" % chance.randrange(chance.choice([2, words, words])) for _ in range(count)]

    versions = [lines(chance.randrange(40))]
    for _ in range(2):
        edited = list(chance.choice(versions))
        for _ in range(chance.randrange(1, 5)):
            place = chance.randrange(len(edited) + 1)
            edited[place : place + chance.randrange(4)] = lines(chance.randrange(4))
        versions.append(edited)
    return [end.join(version) + end * (chance.random() < 0.9) for version in versions]


def test_lines_are_merged_as_git_merges_them(tmp_path: Path) -> None:
    """Versions of git differ from each other in 2 of 1,000 such files."""
    chance, labels = random.Random(1), (b"ours", b"theirs")
    files = {f"f{number}": random_texts(chance) for number in range(1000)}
    sides = Sides(tmp_path, *({name: v[side] for name, v in files.items()} for side in range(3)))
    rows = map(str.split, sides.git("ls-tree", sides.merge_of_git()[0]).decode().splitlines())
    different = []
    for _, _, oid, name in rows:
        merged, _ = merge_lines(files.pop(name), labels, 7, is_union=False)
        if ObjectFormat.SHA1.object_id(b"blob", merged).hex() != oid:
            different.append(name)
    assert not files
    assert len(different) <= 5, different


def test_merge_succeeds_when_the_line_diff_hits_its_step_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(line_changes, "_STEPS_MAX", 50)
    versions = text("a"), text("a", n2="o", n8="o"), text("a", n5="t", n17="t")
    merged = merge_lines(versions, (b"o", b"t"), 7, is_union=False)
    assert merged == (text("a", n2="o", n8="o", n5="t", n17="t"), True)
