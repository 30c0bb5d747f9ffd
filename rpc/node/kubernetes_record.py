"""Records in a Kubernetes ConfigMap that the cluster exists (cluster/members/cluster_record.py).

The node never creates the ConfigMap: a missing one may have been a filled one.
"""

import logging
from pathlib import Path
from typing import Any

from quorepo.cluster.members.cluster_record import FoundingRecord
from quorepo.rpc.common import kubernetes
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.external_calls import ExternalCall, call_external
from quorepo.storage.processes.logs import fields
from quorepo.storage.text_files import decode_text

log = logging.getLogger(__name__)

_SUBJECT = "the ConfigMap of cluster.kubernetes_record"


class KubernetesRecord:
    """Records in a ConfigMap that the cluster exists, so that no node bootstraps a second one.

    It implements ClusterRecord, and also publishes the CA's certificate, which clients need.
    """

    def __init__(self, name: str, ca_file: Path) -> None:
        self._name = name
        self._ca_file = ca_file
        self.ca_pem = b""
        self._reading = ExternalCall(_SUBJECT, self._get)

    async def read(self) -> FoundingRecord | None:
        """Returns the cluster's id and initial members from the ConfigMap; None if it is empty."""
        return _founding_in(await self._reading.run())

    async def fill(self, founding: FoundingRecord) -> FoundingRecord:
        """Writes a new cluster's id and initial members to the ConfigMap if it is empty, and
        returns what the ConfigMap then holds.
        """
        return await call_external(_SUBJECT, lambda: self._fill(founding))

    def _get(self) -> dict[str, Any]:
        found = kubernetes.get("configmaps", self._name)
        if found is None:
            raise Unavailable(f"the ConfigMap {self._name!r} does not exist")
        self.ca_pem = (found.get("data") or {}).get("ca.pem", "").encode()
        return found

    def _fill(self, founding: FoundingRecord) -> FoundingRecord:
        found = self._get()
        if (recorded := _founding_in(found)) is not None:
            return recorded
        try:
            ca_pem = decode_text(self._ca_file.read_bytes())
        except (OSError, ValueError) as error:
            raise Unavailable(f"cluster.tls.ca_file cannot be read: {error}") from error
        found["data"] = {
            "cluster-id": founding.cluster_id,
            "founders": " ".join(sorted(founding.replica_ids)),
            "ca.pem": ca_pem,
        }
        found["immutable"] = True  # a tool that applies the empty ConfigMap again cannot empty it
        if kubernetes.update("configmaps", found):
            log.info("cluster recorded in its ConfigMap", extra=fields(cluster=founding.cluster_id))
            return founding
        if (recorded := _founding_in(self._get())) is None:
            raise Unavailable(f"the ConfigMap {self._name!r} changed while this node wrote it")
        return recorded


def _founding_in(config_map: dict[str, Any]) -> FoundingRecord | None:
    """Reads the founding record; None only if empty, so a wrong ConfigMap is never overwritten."""
    data = config_map.get("data") or {}
    if not data and not config_map.get("binaryData"):
        return None
    return FoundingRecord(data.get("cluster-id", ""), frozenset(data.get("founders", "").split()))
