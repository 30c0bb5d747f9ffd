"""The report of a trial restore, and its record in the archive."""

import dataclasses
import json
import re
import time
from typing import Any

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.replay import time_text

VERIFICATIONS = "verifications"
_NAME = re.compile(VERIFICATIONS + r"/([0-9]{1,14})-(?:passed|failed)")
_AHEAD_MS_MAX = 86_400_000  # a report from a wrong clock must not hide all later reports
_RECORDED_FINDINGS_MAX = 1000


@dataclasses.dataclass(slots=True)
class Finding:
    """One problem that a trial restore found, and the period that may not be restorable."""

    text: str
    fails: bool
    timeline: int = 0
    from_ms: int | None = None  # None: no moment is lost
    until_ms: int | None = None  # None: until the end of the timeline
    repositories: set[str] = dataclasses.field(default_factory=set)  # none: all of its group
    is_node_at_fault: bool = False  # the archive has exactly what a node wrote

    @property
    def moments(self) -> str:
        """A description of the period that may not be restorable."""
        if self.from_ms is None:
            return "no moment is lost"
        first = time_text(self.from_ms) if self.from_ms else "its beginning"
        last = "its end" if self.until_ms is None else time_text(self.until_ms)
        return f"timeline {self.timeline} from {first} until {last}"


@dataclasses.dataclass(slots=True)
class Report:
    """The result of a trial restore, which verifies the backup.

    `repositories` counts those whose latest state was restored and found intact.
    """

    scope: str
    timeline: int
    repositories: int = 0
    packs: int = 0
    pack_bytes: int = 0
    present_is_sound: bool = True
    findings: list[Finding] = dataclasses.field(default_factory=list)
    damaged: set[str] = dataclasses.field(default_factory=set)  # names that need a mark

    @property
    def passed(self) -> bool:
        """Whether the trial restore found no problem that fails the backup's verification."""
        return not any(finding.fails for finding in self.findings)

    def document(self) -> dict[str, Any]:
        """Returns the report as a JSON-compatible dict."""
        return {
            "passed": self.passed,
            "present_is_sound": self.present_is_sound,
            "scope": self.scope,
            "timeline": self.timeline,
            "repositories": self.repositories,
            "packs": self.packs,
            "pack_bytes": self.pack_bytes,
            "findings": [
                {
                    "text": finding.text,
                    "fails": finding.fails,
                    "moments": finding.moments,
                    "repositories": sorted(finding.repositories),
                }
                for finding in self.findings
            ],
        }


def record_report(archive: Archive, report: Report) -> None:
    """Marks the damaged objects, so that the next snapshot does not rely on them, and stores the
    report.
    """
    for name in sorted(report.damaged):
        archive.mark(name, "damaged")
    document = report.document()
    del document["findings"][_RECORDED_FINDINGS_MAX:]
    name = f"{time.time_ns() // 1_000_000}-{'passed' if report.passed else 'failed'}"
    archive.create(f"{VERIFICATIONS}/{name}", json.dumps(document).encode())


def verification_times(archive: Archive) -> list[tuple[int, str]]:
    """Returns the Unix time in ms and the object name of each stored verification report, oldest
    first.
    """
    names = (_NAME.fullmatch(one.name) for one in archive.bucket.listing(VERIFICATIONS))
    return sorted((int(name[1]), name[0]) for name in names if name)


def last_verification(archive: Archive) -> tuple[int, bool]:
    """Returns the last verification's Unix time in ms, or 0, and whether it passed."""
    latest_ms = time.time_ns() // 1_000_000 + _AHEAD_MS_MAX
    known = (one for one in verification_times(archive) if one[0] <= latest_ms)
    time_ms, name = max(known, default=(0, ""))
    return time_ms, name.endswith("passed")
