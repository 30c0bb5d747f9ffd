"""Records each start of a node on this disk in `boots.json`, with a random nonce.

Each start adds a nonce, durably, before the node says anything. Peers remember the last start that
they heard of (`peer/known_disks.py`): a disk that was restored from a copy, or runs twice, has
another history, or an older history. Owns the file.
"""

import dataclasses
import secrets
from pathlib import Path

from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.checked_json import decode_checked, encode_checked, refuse_newer_format
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError
from quorepo.storage.failpoints import failpoint

# How many starts a peer may miss and still recognize the history.
FORMER_MAX = 512
_FILE_NAME = "boots.json"
_NONCE_BYTES = 8
FORMAT_VERSION = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Boot:
    """Identifies one start of a node on this disk, so that peers can detect a copied disk.

    It holds the start's number (from 1), its nonce, and the earlier nonces, newest last.
    """

    counter: int
    nonce: bytes
    former: tuple[bytes, ...] = ()

    def message(self) -> peer_pb2.BootRecord:
        """Returns this startup as a BootRecord for peers, without the groups' terms and indexes."""
        return peer_pb2.BootRecord(counter=self.counter, nonce=self.nonce, former=self.former)


def begin_boot(data_dir: Path, replica_id: str, *, new: bool = False) -> Boot:
    """Durably records a new startup on this disk, with the next counter and a random nonce.

    With `new` it counts as the first start, even if the file survived when the disk was emptied.

    A process that dies before that leaves the record of the previous start. A process that dies
    after it leaves a start that no peer heard of. The next start names both.

    Raises FatalError (EXIT_CONFIG) when the file is damaged, of another replica or newer.
    """
    before = None if new else last_boot(data_dir, replica_id)
    nonce = secrets.token_bytes(_NONCE_BYTES)
    former = () if before is None else (*before.former, before.nonce)[-FORMER_MAX:]
    boot = Boot(1 if before is None else before.counter + 1, nonce, former)
    content = {
        "format_version": FORMAT_VERSION,
        "replica_id": replica_id,
        "counter": boot.counter,
        "nonces": [one.hex() for one in (*boot.former, boot.nonce)],
    }
    failpoint("boots.before_write")
    write_durably(data_dir / _FILE_NAME, encode_checked(content))
    failpoint("boots.after_write")
    return boot


def last_boot(data_dir: Path, replica_id: str) -> Boot | None:
    """Returns the record of the node's last startup on this disk, or None. Raises as
    `begin_boot`.
    """
    path = data_dir / _FILE_NAME
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        stored = decode_checked(raw)
        version, owner = int(stored["format_version"]), str(stored["replica_id"])
        nonces = [bytes.fromhex(one) for one in stored["nonces"]]
        boot = Boot(int(stored["counter"]), nonces[-1], tuple(nonces[:-1]))
    except (ValueError, KeyError, TypeError, IndexError) as error:
        raise _refused(path, f"is damaged ({error})") from error
    refuse_newer_format(path, version, FORMAT_VERSION)
    if owner != replica_id:
        raise _refused(path, f"belongs to replica {owner!r}, node.json to {replica_id!r}")
    return boot


def _refused(path: Path, what: str) -> FatalError:
    return FatalError(
        f"{path} {what}",
        unchanged=True,
        next_step="the data directory is inconsistent: "
        f"{advice_to_empty(is_damaged=True)}; start it, and let it come back as a new replica "
        "(quorepo node replace)",
        exit_code=FatalError.EXIT_CONFIG,
    )
