"""Repositories of fixed seeds that look like real ones: small edits of text files, merges, tags.

Not random bytes: an edit changes a few lines of a file that stays, so that packs consist of deltas.
Real histories also have large files that tools write, and those decide what new deltas cost.
"""

import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

_LINES_MAX = 600  # of a file

_WORDS = (
    *("self", "return", "result", "value", "index", "error", "node", "commit", "tree", "blob"),
    *("pack", "offset", "size", "count", "if", "else", "for", "while", "import", "from", "class"),
    *("def", "raise", "except", "try", "finally", "with", "as", "lambda", "yield", "None", "True"),
)


def generate(path: Path, commits: int, seed: int, *, large_bytes: int = 0) -> None:
    """A bare repository: `main`, ten branches, a tag per 100 commits; repacked into one pack.

    `large_bytes`: about the size of each of three large files, if there are to be any.
    """
    subprocess.run(
        ["git", "init", "-q", "--bare", "--object-format=sha1", "-b", "main", str(path)], check=True
    )
    process = subprocess.Popen(
        ["git", "--git-dir", str(path), "fast-import", "--quiet"], stdin=subprocess.PIPE
    )
    assert process.stdin is not None
    large = _LargeFiles(seed, large_bytes) if large_bytes else None
    for piece in _stream(commits, random.Random(seed), large):
        process.stdin.write(piece)
    process.stdin.close()
    assert process.wait() == 0
    repack = ("repack", "-adfq", "--depth=50", "--window=20")
    for command in (repack, ("pack-refs", "--all")):
        subprocess.run(["git", "--git-dir", str(path), *command], check=True)


class _LargeFiles:
    """Files that defeat a quick delta: repetitive text with scattered edits and moved blocks, and
    compressed data of which a part is new in every version."""

    def __init__(self, seed: int, size: int) -> None:
        self._chance = random.Random(seed)
        self._packages = [self._package() for _ in range(size // 250)]
        self._notes = [_line(self._chance, is_unique=True) for _ in range(size // 300)]
        self._assets = [self._asset(size // 16) for _ in range(8)]

    def changed(self, number: int) -> Iterator[tuple[str, str]]:
        """Yields the name and text of those that commit `number` changes."""
        chance, packages = self._chance, self._packages
        if number % 12 == 1:
            for _ in range(chance.randrange(4, 40)):
                del packages[chance.randrange(len(packages))]
                packages.insert(chance.randrange(len(packages)), self._package())
            yield "package-lock.json", "".join(packages)
        if number % 20 == 1:
            self._notes[:0] = [_line(chance, is_unique=True) for _ in range(20)]
            yield "CHANGELOG.md", "".join(self._notes)
        if number % 30 == 1:
            for place in chance.sample(range(len(self._assets)), 5):
                self._assets[place] = self._asset(len(self._assets[place]) + chance.randrange(999))
            yield "packed_assets.go", "".join(self._assets)

    def _package(self) -> str:
        name = "-".join(self._chance.choices(_WORDS, k=3))
        version = ".".join(str(self._chance.randrange(12)) for _ in range(3))
        return (
            f'    "node_modules/{name}": {{\n      "version": "{version}",\n'
            f'      "resolved": "https://registry.example.org/{name}/-/{name}-{version}.tgz",\n'
            f'      "integrity": "sha1-{self._chance.getrandbits(160):040x}",\n'
            '      "dev": true\n    },\n'
        )

    def _asset(self, size: int) -> str:
        return "\\x" + self._chance.randbytes(size // 4).hex(" ").replace(" ", "\\x")


def _stream(commits: int, chance: random.Random, large: _LargeFiles | None) -> Iterator[bytes]:
    files: dict[str, list[str]] = {}
    for number in range(1, commits + 1):
        author = f"Committer {number % 17} <c{number % 17}@example.org>"
        date = 1_500_000_000 + number * 600
        message = f"Change {number}: " + " ".join(chance.choices(_WORDS, k=12)) + "\n"
        yield f"commit refs/heads/main\nmark :{number}\n".encode()
        yield f"author {author} {date} +0000\ncommitter {author} {date} +0000\n".encode()
        yield f"data {len(message)}\n{message}".encode()
        if number > 1:
            yield f"from :{number - 1}\n".encode()
        if number > 20 and number % 10 == 0:
            yield f"merge :{number - chance.randrange(3, 15)}\n".encode()
        for name in _changed(files, chance):
            text = "".join(files[name]).encode()
            yield f"M 644 inline {name}\ndata {len(text)}\n".encode() + text + b"\n"
        for name, content in large.changed(number) if large else ():
            yield f"M 644 inline {name}\ndata {len(content)}\n{content}\n".encode()
        if number % 100 == 0:
            note = f"release {number}\n"
            yield f"tag v{number}\nfrom :{number}\ntagger {author} {date} +0000\n".encode()
            yield f"data {len(note)}\n{note}".encode()
    for branch in range(10):
        oldest = max(1, commits - 37 * (branch + 1))
        yield f"reset refs/heads/topic-{branch}\nfrom :{oldest}\n\n".encode()


def _changed(files: dict[str, list[str]], chance: random.Random) -> list[str]:
    """Edits one or a few files in place, or makes a new one now and then."""
    if len(files) < 40 or chance.random() < 0.04:
        depth = chance.randrange(1, 4)
        folders = "/".join(f"part{chance.randrange(6)}" for _ in range(depth))
        name = f"{folders}/file{len(files)}.py"
        files[name] = [_line(chance) for _ in range(chance.randrange(20, 300))]
        return [name]
    names = chance.sample(sorted(files), chance.randrange(1, 3))
    for name in names:
        lines = files[name]
        for _ in range(chance.randrange(1, 4)):
            place = chance.randrange(len(lines))
            lines[place : place + chance.randrange(3)] = [
                _line(chance) for _ in range(chance.randrange(1, 5))
            ]
            del lines[_LINES_MAX:]
    return names


def _line(chance: random.Random, *, is_unique: bool = False) -> str:
    words = chance.choices(_WORDS, k=7)
    if is_unique:
        words[3] = f"name_{chance.getrandbits(96):024x}"
    return "    " * chance.randrange(4) + " ".join(words) + "\n"
