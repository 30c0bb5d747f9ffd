"""Reads the archive's size, its oldest moment and its last verification, for the status."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from quorepo.cluster.backup.archive.replay import oldest_moment
from quorepo.cluster.backup.archive.upkeep.trial_report import last_verification
from quorepo.cluster.backup.archive.vault import Archive
from quorepo.internal.v1 import archiver_pb2

_INTERVAL_S = 60.0
_LISTING_INTERVAL_S = 3600.0
_PAUSE_PER_OBJECT_S = 0.01  # between two listings, so that a large archive is listed rarely
_FEW_OBJECTS = 1000  # one request lists them


class Surveyor:
    """For one thread."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._survey = archiver_pb2.ArchiveSurvey()
        self._looked_at = self._listed_at = -math.inf
        self._pause_s = 0.0

    def look(self, wishes: Sequence[archiver_pb2.BackupWish]) -> archiver_pb2.ArchiveSurvey:
        """Asks the store only for a new wish, or when the last answer is old."""
        now, last = time.monotonic(), self._survey
        is_asked = not {wish.id for wish in wishes}.issubset(last.granted)
        if not is_asked and now - self._looked_at < _INTERVAL_S:
            return last
        survey = archiver_pb2.ArchiveSurvey(
            size_bytes=last.size_bytes, oldest_ms=last.oldest_ms, granted=[w.id for w in wishes]
        )
        survey.verified_ms, survey.verification_passed = last_verification(self._archive)
        if is_asked or not last.oldest_ms or now - self._listed_at >= _LISTING_INTERVAL_S:
            survey.oldest_ms = (oldest_moment(self._archive) or (0, 0))[1]
            if now - self._listed_at >= self._pause_s:
                sizes = [one.size_bytes for one in self._archive.objects()]
                survey.size_bytes, self._listed_at = sum(sizes), now
                self._pause_s = (len(sizes) - _FEW_OBJECTS) * _PAUSE_PER_OBJECT_S
        self._survey, self._looked_at = survey, now
        return survey
