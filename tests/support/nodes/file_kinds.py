"""Every kind of file in a data directory, and what a bad block in it must lead to."""

import enum
import os
import re
from pathlib import Path
from typing import NamedTuple


class Outcome(enum.Enum):
    REPAIRED = "the node replaces or deletes the file by itself"
    HARMLESS = "all requests get the right answer"
    STOPPED = "the node leaves service, and its advice brings it back"


class Kind(NamedTuple):
    """A row of the matrix in tests/system/cluster/disk/test_damaged_files.py."""

    pattern: str  # a regular expression for the path below the data directory
    outcome: Outcome
    repository: str = ""  # whose files the matrix damages; empty: those of all
    is_transient: bool = False  # a node may have none
    tested_by: str = ""  # another file below tests/; the matrix then leaves the kind alone

    def files(self, data_dir: Path) -> list[Path]:
        return [data_dir / name for name in _names(data_dir) if re.fullmatch(self.pattern, name)]


REPAIRED, HARMLESS, STOPPED = Outcome
_GROUP = r"groups/\d+/"
_REPOSITORY = rf"{_GROUP}(repositories|retired)/\w+\.git/"
_PACK = rf"{_REPOSITORY}objects/pack/pack-\w+\."
_DERIVED = rf"{_REPOSITORY}objects/info/quorepo-\w+\."
_STATE_TEST = "system/cluster/disk/test_damaged_state.py"
_RECOVERY_TEST = "unit/cluster/backup/site/test_failing_entries.py"
_FAILURE_TEST = "unit/cluster/test_last_failure.py"
_PROGRESS_TEST = "unit/cluster/backup/archiver/test_gap_reports.py"
_SAFEGUARDS_TEST = "unit/cluster/members/test_safeguards.py"
_SMALL_TEST = "unit/cluster/disk/test_small_files.py"  # only a tier or a large site has them

KINDS = {
    "state": Kind(rf"{_GROUP}state\.\d+\.sqlite3(-wal|-shm)?", REPAIRED, tested_by=_STATE_TEST),
    "state's repair": Kind(
        rf"{_GROUP}(damage\.json|state-suspect|out-of-service|damaged-state(/.*)?)"
        rf"|{_GROUP}state\.\d+\.sqlite3-(copied|accepted)",
        HARMLESS,
        tested_by=_STATE_TEST,
    ),
    "CURRENT": Kind(rf"{_GROUP}CURRENT", STOPPED),
    "journal": Kind(r"journal/\d+\.segment", STOPPED),
    "vote": Kind(r"votes/group-\d+\.vote", STOPPED),
    "identity": Kind(r"node\.json", STOPPED),
    "boots": Kind(r"boots\.json", STOPPED),
    "standing": Kind(r"standing\.json", STOPPED),
    "known disks": Kind(r"known-disks\.json", REPAIRED),
    "pack": Kind(f"{_PACK}pack", REPAIRED, "pack"),
    "small pack": Kind(f"{_PACK}pack", REPAIRED, "small-pack"),
    "index": Kind(f"{_PACK}idx", REPAIRED, "index"),
    "small index": Kind(f"{_PACK}idx", REPAIRED, "small-index"),
    "LFS file": Kind(rf"{_GROUP}lfs/\w\w/\w+", REPAIRED),
    "commit graph": Kind(f"{_DERIVED}commits", REPAIRED, "tables"),
    "table of changes": Kind(f"{_DERIVED}changes4", REPAIRED, "tables"),
    "entry table": Kind(f"{_DERIVED}entries", REPAIRED, "tables"),
    "roots": Kind(f"{_DERIVED}roots", HARMLESS, "tables"),
    "search mark": Kind(f"{_DERIVED}searched", HARMLESS, is_transient=True),
    "ref table": Kind(f"{_REPOSITORY}refs-table", HARMLESS, "tables"),
    "git's files": Kind(f"{_REPOSITORY}(HEAD|config)", HARMLESS, "tables"),
    # Repaired when it is sent. The matrix cannot tell which answers those are.
    "cached answer": Kind(r"tmp/fetch-\w+\.pack", HARMLESS),
    "audit": Kind(r"audit/[\w-]+\.jsonl", HARMLESS),
    "schedule": Kind(r"schedules/[^/]+\.json", HARMLESS),
    "synced packs": Kind(rf"{_GROUP}synced-packs", HARMLESS),
    "quota totals": Kind(rf"{_GROUP}quota-totals", HARMLESS, tested_by=_SMALL_TEST),
    "timestamp": Kind(r"(directory|majority)-seen", REPAIRED),
    "clock": Kind("clock-seen", HARMLESS),
    "safeguards": Kind(r"safeguards\.json", REPAIRED, tested_by=_SAFEGUARDS_TEST),
    "last failure": Kind(r"last-failure\.json", HARMLESS, tested_by=_FAILURE_TEST),
    "backup's progress": Kind(r"backup-progress\.json", REPAIRED, tested_by=_PROGRESS_TEST),
    "probe": Kind("disk-probe", REPAIRED),
    "never read": Kind(r"lock|journal/LOCK|spare-room|spare-inodes/.*|url-answered-\w+", HARMLESS),
    "before an acceptance": Kind(r"before-accept/.*", HARMLESS, tested_by=_STATE_TEST),
    "before a recovery": Kind(r"before-recover/.*", HARMLESS, tested_by=_RECOVERY_TEST),
    "set aside": Kind(rf"{_GROUP}(damaged|retired/packs)/.*", HARMLESS, is_transient=True),
    "staged": Kind(rf"{_GROUP}(quarantine|copies)/[^/]+", HARMLESS, is_transient=True),
    "peeled tags": Kind(f"{_REPOSITORY}peeled", HARMLESS, tested_by=_SMALL_TEST),
}

# Files that are being written. A start deletes or overwrites them.
_UNFINISHED = re.compile(
    rf".*\.(tmp|new)|(backup-bases|backup-trial|{_GROUP}snapshot\.(out|tmp))/.*|tmp/(read|merge)-.*"
)


def files_without_a_row(data_dir: Path) -> list[str]:
    known = re.compile("|".join(kind.pattern for kind in KINDS.values()))
    return [name for name in _names(data_dir) if not known.fullmatch(name)]


def _names(data_dir: Path) -> list[str]:
    paths = (Path(folder, name) for folder, _, names in os.walk(data_dir) for name in names)
    names = sorted(str(path.relative_to(data_dir)) for path in paths)
    return [name for name in names if not _UNFINISHED.fullmatch(name)]
