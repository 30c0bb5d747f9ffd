"""Random merges of a few files of which many are equal or nearly so, and are moved about.

All are in one repository, as branches ours<n> and theirs<n>: git and ours are then asked for each.
"""

import random
from collections.abc import Mapping, Sequence

_FOLDERS = ["", "app/", "app/web/", "lib/", "lib/web/", "old/"]
_NAMES = ["main", "util", "index", "setup"]
_Files = dict[str, bytes]


def moved_files(seed: int, merges: int) -> bytes:
    """The input of `git fast-import`."""
    chance = random.Random(seed)
    lines: list[bytes] = []
    for number in range(merges):
        base = _some_files(chance)
        base_mark = 3 * number + 1
        lines += commit_of(f"base{number}", base_mark, 0, base)
        for side, name in enumerate(("ours", "theirs"), 1):
            lines += commit_of(
                f"{name}{number}", base_mark + side, base_mark, _changed(chance, base)
            )
    return b"\n".join(lines) + b"\n"


def _some_files(chance: random.Random) -> _Files:
    texts = [_text(chance) for _ in range(chance.randrange(1, 4))]
    texts += [_edited(chance, text) for text in texts if chance.random() < 0.5]
    places = [folder + name for folder in _FOLDERS for name in _NAMES]
    return {path: chance.choice(texts) for path in chance.sample(places, chance.randrange(1, 9))}


def _text(chance: random.Random) -> bytes:
    count = chance.choice([0, 3, 10, 40])
    return b"".join(b"line %d of %d\n" % (line, chance.randrange(9)) for line in range(count))


def _changed(chance: random.Random, base: Mapping[str, bytes]) -> _Files:
    files = dict(base)
    for _ in range(chance.randrange(1, 5)):
        path = chance.choice(sorted(files)) if files else ""
        kind = chance.random()
        if kind < 0.35 and files:
            _edit(chance, files, path)
        elif kind < 0.6 and files:
            name = path.rpartition("/")[2] if chance.random() < 0.7 else chance.choice(_NAMES)
            _move(chance, files, path, chance.choice(_FOLDERS) + name)
        elif kind < 0.75:
            old, new = chance.sample(_FOLDERS[1:], 2)
            for path in [path for path in files if path.startswith(old)]:
                _move(chance, files, path, new + path.removeprefix(old))
        elif kind < 0.9 and files:
            del files[path]
        elif files:
            files[chance.choice(_FOLDERS) + chance.choice(_NAMES)] = files[path]
    return files


def _move(chance: random.Random, files: _Files, old: str, new: str) -> None:
    if new not in files:
        files[new] = files.pop(old)
        if chance.random() < 0.3:
            _edit(chance, files, new)


def _edit(chance: random.Random, files: _Files, path: str) -> None:
    files[path] = _edited(chance, files[path])


def _edited(chance: random.Random, text: bytes) -> bytes:
    lines = text.splitlines(keepends=True)
    place = chance.randrange(len(lines) + 1)
    lines[place : place + chance.randrange(2)] = [b"edited %d\n" % chance.randrange(99)]
    return b"".join(lines)


def commit_of(branch: str, mark: int, parent: int, files: Mapping[str, bytes]) -> list[bytes]:
    """The input for a commit of these files and no others; `parent` is a mark, or 0."""
    lines = [
        f"commit refs/heads/{branch}\nmark :{mark}".encode(),
        b"committer C <c@example.com> 1700000000 +0000",
        b"data 0",
    ]
    lines += [b"from :%d" % parent] if parent else []
    lines.append(b"deleteall")
    for path, content in files.items():
        lines += [f"M 644 inline {path}".encode(), b"data %d\n%s" % (len(content), content)]
    return lines


def dated_commit(
    branch: str, mark: int, parents: Sequence[int], files: Mapping[str, bytes]
) -> list[bytes]:
    """Like `commit_of`, with any number of parents. A higher mark has a later date."""
    head, _, message, *content = commit_of(branch, mark, 0, files)
    committer = b"committer C <c@example.com> %d +0000" % (1_700_000_000 + mark)
    links = [b"%b :%d" % (b"merge" if at else b"from", one) for at, one in enumerate(parents)]
    return [f"reset refs/heads/{branch}".encode(), head, committer, message, *links, *content]
