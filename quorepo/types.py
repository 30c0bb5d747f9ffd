"""What calls of `quorepo.Client` take and return (docs/clients.md)."""

from quorepo.rpc.client import (
    access_types,
    audit_types,
    backup_types,
    cluster_types,
    content_types,
    lfs_types,
    literals,
    mirror_types,
    observation_types,
    profile_types,
    tier_types,
    types,
    undo_types,
    webhook_types,
)
from quorepo.rpc.client.access_types import *  # noqa: F403
from quorepo.rpc.client.audit_types import *  # noqa: F403
from quorepo.rpc.client.backup_types import *  # noqa: F403
from quorepo.rpc.client.cluster_types import *  # noqa: F403
from quorepo.rpc.client.content_types import *  # noqa: F403
from quorepo.rpc.client.lfs_types import *  # noqa: F403
from quorepo.rpc.client.literals import *  # noqa: F403
from quorepo.rpc.client.mirror_types import *  # noqa: F403
from quorepo.rpc.client.observation_types import *  # noqa: F403
from quorepo.rpc.client.profile_types import *  # noqa: F403
from quorepo.rpc.client.tier_types import *  # noqa: F403
from quorepo.rpc.client.types import *  # noqa: F403
from quorepo.rpc.client.undo_types import *  # noqa: F403
from quorepo.rpc.client.webhook_types import *  # noqa: F403

__all__ = [
    *types.__all__,
    *content_types.__all__,
    *access_types.__all__,
    *webhook_types.__all__,
    *audit_types.__all__,
    *backup_types.__all__,
    *cluster_types.__all__,
    *mirror_types.__all__,
    *lfs_types.__all__,
    *literals.__all__,
    *observation_types.__all__,
    *profile_types.__all__,
    *tier_types.__all__,
    *undo_types.__all__,
]
