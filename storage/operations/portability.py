"""Warns of new paths that macOS or Windows cannot check out, although Linux can.

Only names that an operation adds count, so a change to an old file stays silent. The rules for
Windows are those of Git for Windows (compat/mingw.c: is_valid_win32_path).
"""

import re
import unicodedata
from collections.abc import Iterator

from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.history_source import ENTRIES_PER_STEP, History, Tree
from quorepo.storage.history.revisions import shown
from quorepo.storage.history.text.letter_case import characters

_WARNINGS_MAX = 5  # they are stored in the log
_PATH_CHARACTERS_MAX = 259  # MAX_PATH without the NUL; the clone's own folder takes some more
NOT_UTF8 = re.compile("[\udc80-\udcff]")
_ON_WINDOWS = {
    re.compile(rb'[\0-\x1f<>:"|?*\\]'): 'its name has a control character or one of <>:"|?*\\',
    re.compile(rb"[ .]\Z"): "its name ends with a space or a dot",
    re.compile(rb"\A(?:aux|con|conin\$|conout\$|nul|prn|com[1-9]|lpt\d) *(?:\.|\Z)", re.I): (
        "its name is reserved for a device"
    ),
}


def unportable_paths(history: History, old: bytes | None, new: bytes) -> list[str]:
    """Returns warnings about the files and folders that the tree `new` adds to the tree `old`."""
    warnings: list[str] = []
    count, pending = 0, [(b"", old, new)]
    while pending:
        prefix, old_tree, new_tree = pending.pop()
        before, after = history.tree(old_tree), history.tree(new_tree)
        history.spend(len(after) // ENTRIES_PER_STEP)
        changed = sorted(name for name, entry in after.items() if before.get(name) != entry)
        for warning in _of_names(prefix, [name for name in changed if name not in before], after):
            count += 1
            if count <= _WARNINGS_MAX:
                warnings.append(warning)
        for name in reversed(changed):
            if after[name][0] == FOLDER:
                was = before.get(name)
                below = was[1] if was and was[0] == FOLDER else None
                pending.append((prefix + name + b"/", below, after[name][1]))
    if count > _WARNINGS_MAX:
        warnings.append(f"{count - _WARNINGS_MAX} more paths fail on macOS or Windows")
    return warnings


def _of_names(prefix: bytes, added: list[bytes], folder: Tree) -> Iterator[str]:
    """Yields at most one warning for each name that was added to the folder at `prefix`."""
    if not added:
        return
    taken = {folded(name): name for name in sorted(folder.keys() - added)}
    remaining = _PATH_CHARACTERS_MAX - len(characters(prefix))
    for name in added:
        path, text = prefix + name, characters(name)
        twin = taken.setdefault(folded(name), name)
        cause = fault_on_windows(name)
        if twin != name:
            yield (
                f"{shown(path)} and {shown(prefix + twin)} are one path on macOS or Windows: they "
                "differ only in case or in Unicode normalization"
            )
        elif cause:
            yield f"Windows cannot check out {shown(path)}: {cause}"
        elif NOT_UTF8.search(text):
            yield f"macOS cannot check out {shown(path)}: its name is not valid UTF-8"
        elif len(text) > remaining >= -1:  # otherwise a folder above it is too long already
            yield (
                f"Windows needs core.longpaths to check out {shown(path)}: it has more than "
                f"{_PATH_CHARACTERS_MAX} characters"
            )


def fault_on_windows(name: bytes) -> str:
    """Returns why Windows refuses the name of a file or folder; empty if it does not."""
    return next((why for rule, why in _ON_WINDOWS.items() if rule.search(name)), "")


def folded(name: bytes) -> str:
    """Returns a name as the default file system of macOS compares it."""
    if name.isascii():
        return name.decode().lower()
    return unicodedata.normalize("NFD", characters(name)).casefold()
