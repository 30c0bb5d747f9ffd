"""Checks that a new cluster's settings for hidden refs and retention are as strict as those of the
cluster that it replaces.

The only member of a new cluster has nobody to learn them from (cluster/members/safeguards.py). With
a laxer configuration, it would show hidden refs to every reader and delete data early.
"""

import contextlib
import json
import math
from collections.abc import Iterable, Mapping

from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.members.safeguards import config_values, strictest
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.errors import Rejected


def archived_safeguards(directory: ArchivedLog, time_ms: float = math.inf) -> Safeguards:
    """Returns the settings for hidden refs and retention from the last intact snapshot up to a Unix
    time; empty if it has none.
    """
    for stamp in reversed(directory.bases()):
        if stamp.made_ms <= time_ms:
            with contextlib.suppress(ArchiveDamaged):  # a restore uses the base before it, too
                return directory.base(stamp).safeguards
    return Safeguards()


def laxer_settings(own: Safeguards, former: Iterable[Safeguards]) -> dict[str, object]:
    """Returns the settings in which `own` hides fewer refs or retains less data than `former`, each
    with the required value.
    """
    needed = strictest([own, *former])
    # A prefix also hides what a longer one does.
    own_prefixes = tuple(f"{prefix}/" for prefix in own.hidden_refs)
    lacking = [one for one in needed.hidden_refs if not f"{one}/".startswith(own_prefixes)]
    needed.hidden_refs[:] = [*own.hidden_refs, *lacking]

    present = config_values(own)
    return {key: value for key, value in config_values(needed).items() if value != present[key]}


def setting_lines(settings: Mapping[str, object]) -> list[str]:
    """Formats settings, given by "section.key", as lines of the configuration file, each with its
    section.
    """
    lines = []
    for key, value in settings.items():
        section, name = key.split(".")
        lines.append(f"in [{section}]: {name} = {json.dumps(value, ensure_ascii=False)}")
    return lines


def refuse_laxer(settings: Mapping[str, object]) -> None:
    """Raises Rejected unless `settings` is empty; it holds those in which the new cluster would
    hide fewer refs or retain less data than the old (see `laxer_settings`).
    """
    if settings:
        what = "this configuration would show hidden refs or delete data earlier, because it lacks:"
        raise Rejected(
            "\n  ".join([what, *setting_lines(settings)]),
            next_step="set these values of the old cluster, or add --allow-laxer-settings",
        )
