"""Lists the configuration keys that must be equal on all nodes, and hashes their values.

Most of them hide, protect or delete data, so a difference makes the result depend on the node that
serves or leads. The backup and the tier compare their URLs themselves.
"""

import hashlib
import json
import math
import operator
from pathlib import Path

from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.rpc.config.node_config import NodeConfig

SHARED_KEYS = (
    *("git.hidden_refs", "git.fsck", "git.signing_key_file", "git.signing_email"),
    *("git.other_signing_key_files", "push.create_on_push", "push.land_prefix"),
    *("imports.allow_http", "imports.allow_private"),
    *("callbacks.allow_http", "callbacks.allow_private"),
    *("storage.prune", "storage.prune_grace_s", "storage.history_retention_s"),
    *("storage.sweep", "storage.retired_retention_s", "storage.undelete_retention_s"),
    *("backup.lease_s", "cluster.preferred_leaders"),
    *("ssh.host_key_files", "ssh.derived_host_keys"),
    *("ssh.ciphers", "ssh.macs", "ssh.key_exchanges"),
)


def safeguards_of(config: NodeConfig) -> Safeguards:
    """Returns this node's settings for hidden refs and for how long data is kept before deletion.

    For these settings, all nodes use the strictest member's value.
    """
    storage = config.storage
    return Safeguards(
        hidden_refs=config.git.hidden_refs,
        never_sweeps=not storage.sweep,
        never_prunes=not storage.prune,
        retired_retention_s=storage.retired_retention_s,
        undelete_retention_s=storage.undelete_retention_s,
        prune_grace_s=storage.prune_grace_s,
        history_retention_s=storage.history_retention_s or math.inf,
    )


def shared_digests(config: NodeConfig) -> dict[str, bytes]:
    """Returns a digest of the value of each configuration key that must agree on all nodes.

    Raises OSError if a key file is unreadable.
    """
    return {key: value_digest(operator.attrgetter(key)(config)) for key in SHARED_KEYS}


def value_digest(value: object) -> bytes:
    """Hashes a configuration value so that nodes can compare it: order does not matter, and a
    file's content counts instead of its path.

    Nodes of different releases compare these digests, so the encoding must stay.
    """
    if isinstance(value, Path):
        encoded = value.read_bytes().strip()
    elif isinstance(value, tuple):
        encoded = b"".join(sorted({value_digest(item) for item in value}))
    else:
        encoded = json.dumps(value, sort_keys=True).encode()
    return hashlib.sha256(encoded).digest()[:8]
