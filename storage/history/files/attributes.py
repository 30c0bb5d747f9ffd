"""Finds which attributes the `.gitattributes` files of a tree give to a path (gitattributes(5)).

Owns their syntax and their precedence, not their meaning. Nothing outside the tree counts. dulwich
knows neither macros nor quoted patterns, and libgit2 would need the stored repository.
"""

import codecs
import functools
import re
from collections.abc import Mapping, Set
from dataclasses import dataclass

from quorepo.storage.git.objects.tree_modes import FILE, FOLDER, REGULAR
from quorepo.storage.history.files.wildmatch import compile_wildcards
from quorepo.storage.history.history_source import History, Tree

# By name: True for `text`, False for `-text`, the value of `text=auto`, None for `!text`.
Values = Mapping[bytes, bool | bytes | None]
_States = list[tuple[bytes, bool | bytes | None]]

FILE_NAME = b".gitattributes"
_FILE_BYTES_MAX, _LINE_BYTES_MAX = 100 * 1024 * 1024, 2048  # git ignores what is longer
_PARSED_BYTES_PER_STEP, _COMPARISONS_PER_STEP = 64, 2048  # of a history's budget
_BINARY: _States = [(b"diff", False), (b"merge", False), (b"text", False)]
_MACRO = b"[attr]"
_WORD = re.compile(rb"[^ \t\r]+")
_QUOTED = re.compile(rb'"((?:[^"\\]|\\(?:[abfnrtv"\\]|[0-3][0-7]{2}))*)"')
_STATE = re.compile(rb"([-!]?)((?!builtin_)[\w.][\w.-]*)(?:=(.*))?")
_ENDING = re.compile(rb"(?:^|[./])([^./*?\[\]\\]+)\Z")


@dataclass(frozen=True)
class _Rule:
    line: int
    pattern: bytes
    states: _States

    @functools.cached_property
    def names(self) -> frozenset[bytes]:
        return frozenset(name for name, _ in self.states)

    @functools.cached_property
    def expression(self) -> re.Pattern[bytes]:
        return compile_wildcards(self.pattern.removesuffix(b"/").removeprefix(b"/"))


class _File:
    """The rules of one `.gitattributes` file.

    Most patterns end in a literal file name or extension, so the rules are indexed by that ending.
    """

    def __init__(self, content: bytes) -> None:
        self.macros: dict[bytes, _States] = {}
        self._by_ending: dict[bytes | None, list[_Rule]] = {}
        for number, line in enumerate(content.partition(b"\0")[0].split(b"\n")):
            pattern, states = _parse(line)
            if pattern.startswith(_MACRO) and pattern != _MACRO:
                self.macros[pattern.removeprefix(_MACRO)] = states
            elif states and not pattern.startswith(b"!"):
                ending = _ENDING.search(pattern.removesuffix(b"/"))
                rules = self._by_ending.setdefault(ending[1] if ending else None, [])
                rules.append(_Rule(number, pattern, states))

    def candidates(self, ending: bytes) -> list[_Rule]:
        """Returns the rules that may match a name with this ending, the last line first."""
        get = self._by_ending.get
        rules = get(ending, []) + get(None, [])
        return sorted(rules, key=lambda rule: -rule.line)


# A folder's tree, and the files that hold in it: the nearest first, each with its folder's length.
_Folder = tuple[bytes | None, tuple[tuple[int, _File], ...]]


class _GivenFiles:
    """Stands in for the `History` of a tree that has only some files. Ids are paths."""

    def __init__(self, files: Mapping[bytes, bytes]) -> None:
        self.blob = files.__getitem__
        self._trees: dict[bytes | None, dict[bytes, tuple[int, bytes]]] = {}
        for path in files:
            mode = FILE
            while path:
                folder, _, name = path.rpartition(b"/")
                self._trees.setdefault(folder, {})[name] = mode, path
                mode, path = FOLDER, folder

    def tree(self, oid: bytes | None) -> Tree:
        return self._trees.get(oid, {})

    def size(self, oid: bytes) -> int:
        return len(self.blob(oid))

    def spend(self, steps: float) -> None:
        """Counts nothing, because only a node has budgets."""


class Attributes:
    """Looks up the git attributes of paths in a tree. It reads only the folders on those paths.

    Not thread-safe.
    """

    def __init__(
        self,
        history: History | _GivenFiles,
        tree: bytes,
        *,
        skips_bom: bool = True,
        needed: Set[bytes] | None = None,
    ) -> None:
        """Reads the root's attributes.

        git skips a byte order mark in a work tree's file, but not when it makes an archive.
        With `needed`, rules that cannot affect these attributes are skipped.
        """
        self._history = history
        self._skips_bom = skips_bom
        root = self._file_in(tree)
        self._macros = {b"binary": _BINARY, **(root.macros if root else {})}
        self._needed = None if needed is None else {*needed, *self._macros}
        # Neighbors in a folder mostly have the same candidates, and match the same rules.
        self._candidates_key: tuple[bytes, bytes] | None = None
        self._candidates: list[tuple[_Rule, int]] = []
        self._pattern_bytes = 0
        self._matched: list[_Rule] = []
        self._values: Values = {}
        self._folders: dict[bytes, _Folder] = {b"": (tree, ((0, root),) if root else ())}

    @classmethod
    def of_files(cls, files: Mapping[bytes, bytes]) -> Attributes:
        """Returns the lookup for the contents of `.gitattributes` files, given by their paths."""
        return cls(_GivenFiles(files), b"")

    def of(self, path: bytes, *, is_of_folder: bool = False) -> Values:
        """Returns the attributes of a path, which need not exist. Raises TooMuchWork."""
        start = path.rfind(b"/") + 1
        key = path[:start], path[start:].rpartition(b".")[2]
        if key != self._candidates_key:
            self._candidates = self._candidates_in(*key)
            self._pattern_bytes = sum(len(rule.pattern) for rule, _ in self._candidates)
            self._candidates_key = key

        self._history.spend(len(path) * self._pattern_bytes // _COMPARISONS_PER_STEP)
        matched = [
            rule
            for rule, skipped in self._candidates
            if rule.expression.match(path[skipped:])
            and (is_of_folder or not rule.pattern.endswith(b"/"))
        ]
        if matched != self._matched:
            self._matched, self._values = matched, self._values_of(matched)
        return self._values

    def _candidates_in(self, folder: bytes, ending: bytes) -> list[tuple[_Rule, int]]:
        """Returns the rules that may match a name with this ending, the strongest first.

        With each comes the number of bytes that it skips in a path. A pattern with a slash starts
        at the folder of its file, and any other at the name.
        """
        return [
            (rule, length if b"/" in rule.pattern[:-1] else len(folder))
            for length, file in self._files_for(folder)
            for rule in file.candidates(ending)
            if self._needed is None or not self._needed.isdisjoint(rule.names)
        ]

    def _values_of(self, rules: list[_Rule]) -> Values:
        """Combines the states of rules, the strongest first, and expands their macros."""
        values: dict[bytes, bool | bytes | None] = {}
        for rule in rules:
            pending = list(rule.states)
            while pending:
                key, value = pending.pop()
                if key not in values:
                    values[key] = value
                    pending += self._macros.get(key, ()) if value is True else ()
        return values

    def _files_for(self, folder: bytes) -> tuple[tuple[int, _File], ...]:
        """Returns the attribute files that apply in `folder`, innermost first.

        `folder` is empty or ends with a slash. Not recursive: trees may be very deep.
        """
        if known := self._folders.get(folder):
            return known[1]
        unknown = []
        while folder not in self._folders:
            unknown.append(folder)
            folder = folder[: folder.rfind(b"/", 0, -1) + 1]
        tree, files = self._folders[folder]
        for below in reversed(unknown):
            entry = self._history.tree(tree).get(below[len(folder) : -1])
            tree, folder = entry[1] if entry and entry[0] == FOLDER else None, below
            if file := self._file_in(tree):
                files = ((len(folder), file), *files)
            self._folders[folder] = tree, files
        return files

    def _file_in(self, tree: bytes | None) -> _File | None:
        entry = self._history.tree(tree).get(FILE_NAME)
        if entry is None or entry[0] not in REGULAR:
            return None
        size = self._history.size(entry[1])
        if size >= _FILE_BYTES_MAX:
            return None
        self._history.spend(size // _PARSED_BYTES_PER_STEP)
        content = self._history.blob(entry[1])
        return _File(content.removeprefix(codecs.BOM_UTF8) if self._skips_bom else content)


def _parse(line: bytes) -> tuple[bytes, _States]:
    """A line's pattern and states. Like git, ignores a whole line for one invalid name."""
    first = _WORD.search(line)
    if first is None or first[0].startswith(b"#") or len(line) >= _LINE_BYTES_MAX:
        return b"", []
    pattern, end = first[0], first.end()
    if quoted := _QUOTED.match(line, first.start()):
        pattern, end = quoted[1].decode("unicode-escape").encode("latin-1"), quoted.end()
    states: _States = []
    for word in _WORD.findall(line, end):
        state = _STATE.fullmatch(word)
        if state is None:
            return b"", []
        sign, name, value = state.groups()
        states.append((name, {b"-": False, b"!": None}.get(sign, value is None or value)))
    return pattern, states
