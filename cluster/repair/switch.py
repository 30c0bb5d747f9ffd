"""Installs a repair's staged snapshot when the core starts, before anything opens the state.

Every step can be repeated after a crash. All functions block.
"""

import contextlib
import itertools
import logging
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster.packs.inline_packs import restore_written_packs
from quorepo.cluster.raft.group_log import prepare_for_repair
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.repair.record import (
    Damage,
    DamageRecord,
    Repair,
    keep_state,
    kept_folder,
    read_record,
    save_record,
    set_in_service,
)
from quorepo.cluster.snapshot.staging import StagedSnapshot
from quorepo.cluster.state.database import connect_reader
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import restart_other_processes

log = logging.getLogger(__name__)

_REPORTED_REFS_MAX = 1000
_BUSY_TIMEOUT_S = 5.0

# The refs whose values differ between the damaged state `main` and the snapshot `sound`. If the
# snapshot has later changes of a ref, the first one tells its value at the damaged state's index.
_DIFFERING_REFS = """
    WITH later AS MATERIALIZED (
        SELECT repository_id, name, old_oid, min(counter)
        FROM sound.transactions JOIN sound.ref_changes USING (repository_id, counter)
        WHERE log_index > :index AND name != CAST('HEAD' AS BLOB) GROUP BY repository_id, name
    ), candidates AS (
        SELECT repository_id, name FROM later
        UNION SELECT repository_id, name FROM main.refs AS own WHERE oid IS NOT
            (SELECT oid FROM sound.refs WHERE (repository_id, name) = (own.repository_id, own.name))
        UNION SELECT repository_id, name FROM sound.refs AS its WHERE NOT EXISTS
            (SELECT 1 FROM main.refs WHERE (repository_id, name) = (its.repository_id, its.name))
    )
    SELECT CAST(repository_id AS BLOB), CAST(name AS BLOB), hex(own.oid) AS own_value,
        hex(iif(later.name IS NULL, its.oid, later.old_oid)) AS sound_value
    FROM candidates
    LEFT JOIN main.refs AS own USING (repository_id, name)
    LEFT JOIN sound.refs AS its USING (repository_id, name)
    LEFT JOIN later USING (repository_id, name)
    WHERE own_value != sound_value AND repository_id NOT IN (
        SELECT repository_id FROM sound.transactions WHERE log_index > :index AND kind = 'fork'
        UNION SELECT repository_id FROM sound.repositories WHERE deleted_ms IS NOT NULL
    )
"""


def finish_repair(layout: GroupLayout) -> None:
    """Replaces a damaged state with the snapshot that was downloaded for it, if there is one, and
    updates `damage.json`.

    Raises FatalError.
    """
    record = read_record(layout)
    if (damage := record.damage) is not None:
        if damage.is_staged and damage.generation == current_generation(layout):
            damage.is_staged = _switch(layout, record, damage)

        # A restore or an older release may have replaced the state too.
        if damage.generation != current_generation(layout):
            record.damage = None
            if damage.is_staged:
                record.repair = Repair(time.time_ns() // 1_000_000, damage)
                where = fields(group=layout.group, damaged_state=str(kept_folder(layout)))
                log.warning("this node's state was repaired", extra=where)
        failpoint("repair.switch.before_done")
        save_record(layout, record)

    set_in_service(layout, record.damage is None or not record.damage.outvoted_by)


def _switch(layout: GroupLayout, record: DamageRecord, damage: Damage) -> bool:
    """Makes the staged snapshot the next generation. Returns False if it cannot be used."""
    if (staged := StagedSnapshot.resume(layout)) is None:
        return False

    votes = VoteFile(layout.data_dir / "votes" / f"group-{layout.group}.vote")
    with Journal.open(layout.data_dir / "journal") as journal:
        index, term = staged.manifest.index, staged.manifest.term
        if not prepare_for_repair(journal, layout.group, votes, index, term):
            return False
        restore_written_packs(layout, journal)

    # Their caches may hold wrong rows, and from here on they can read no others.
    set_in_service(layout, False)
    restart_other_processes()

    _report_refs(state_path(layout, damage.generation), staged, damage)
    record.base_after = staged.manifest.index  # its source may be an accepted state
    save_record(layout, record)
    failpoint("repair.switch.before_keep")
    keep_state(layout, damage.generation)

    # The pack repair fetches what has vanished since the download.
    present = packs_anywhere(layout)
    staged.activate(lost={pack.digest for pack in staged.packs()} - present)
    return True


def _report_refs(path: Path, staged: StagedSnapshot, damage: Damage) -> None:
    """Logs the refs that the repair changes, and notes their number in `damage`."""
    damage.differing_refs = 0
    try:
        with contextlib.closing(connect_reader(path, _BUSY_TIMEOUT_S)) as state:
            query = "SELECT CAST(coalesce(max(applied_index), 0) AS INTEGER) FROM position"
            (index,) = state.execute(query).fetchone()
            damage.applied_index = min(index, staged.manifest.index)

            state.execute("ATTACH ? AS sound", (f"{staged.database.absolute().as_uri()}?mode=ro",))
            for ref in itertools.islice(_differing_refs(state, index), _REPORTED_REFS_MAX):
                log.warning("a ref differed in the damaged state", extra=fields(**ref))
                damage.differing_refs += 1
    except sqlite3.Error as error:
        log.warning("the damaged state's refs cannot be compared", extra=fields(error=str(error)))


def _differing_refs(state: sqlite3.Connection, index: int) -> Iterator[dict[str, str]]:
    for repository_id, name, own, sound in state.execute(_DIFFERING_REFS, {"index": index}):
        yield {
            "repository": (repository_id or b"").decode(errors="backslashreplace"),
            "ref": (name or b"").decode(errors="backslashreplace"),
            "damaged_value": own.lower(),
            "sound_value": sound.lower(),
        }
