"""The keys that sign commits: the server's from its configuration, and those of the users."""

import base64
import dataclasses
import math
import time
from collections.abc import Collection

from quorepo.cluster.peer.certificates import read_private
from quorepo.cluster.state.machine.lookups import access
from quorepo.rpc.common.public_keys import openpgp_block, openssh_line
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.access.ref_rules import judged_head, signs_commits
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.rights import Proof, Resource
from quorepo.storage.errors import ConfigError, Rejected
from quorepo.storage.git.signatures.signature_formats import (
    expiry_of,
    is_openpgp,
    public_key_of,
    read_certificate,
    sign,
    signer_of,
    ssh_key_id,
)
from quorepo.storage.history.rules.signed_commits import Keyring, ListSigners, Signer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.worker_pool import WorkerPool

RENEW_KEY = "extend or change the key, and restart the node; an expired key signs no commits"


class ServerKeys:
    """The server's keys for signing commits, loaded from the files that `[git]` names.

    The constructor raises ConfigError.
    """

    def __init__(self, git: GitSection) -> None:
        self.email = git.signing_email
        self.private_key = b""
        self.expires_s = math.inf
        self.public_keys: list[str] = []
        self.keyring: dict[str, list[bytes]] = {}
        if path := git.signing_key_file:
            self.private_key = read_private(path, "signing_key_file", "git")
            try:
                self._add(public_key := public_key_of(self.private_key))
                self.expires_s = self._try_key(public_key.encode())
            except (ValueError, Rejected) as error:
                raise ConfigError(
                    f"git.signing_key_file {str(path)!r} cannot sign: {error}",
                    next_step="give a private key without a passphrase, from ssh-keygen or from "
                    "`gpg --armor --export-secret-keys`",
                ) from None
        for path in git.other_signing_key_files:
            try:
                self._add(path.read_bytes())
            except (OSError, ValueError, Rejected) as error:
                raise ConfigError(f"git.other_signing_key_files {str(path)!r}: {error}") from None

    def report_expiry(self, metrics: EdgeMetrics) -> None:
        """Exports the remaining life of the server's commit-signing key in the metric for
        certificate expiry, so that the same alert covers it.
        """
        if self.expires_s < math.inf:
            gauge = metrics.listener_certificate_expiry.labels("signing")
            gauge.set_function(lambda: self.expires_s - time.time())

    def _try_key(self, public_key: bytes) -> float:
        """Returns when the key expires. Raises ValueError if it cannot sign for another reason."""
        # All nodes share the key, so its expiry must not keep them from starting.
        if is_openpgp(public_key) and (end_s := expiry_of(public_key)) <= time.time():
            return end_s
        key_id = signer_of(sign(self.private_key, b"trial"))
        return expiry_of(public_key, key_id) if is_openpgp(public_key) else math.inf

    def _add(self, content: str | bytes) -> None:
        if text := openpgp_block(content):
            certificate = read_certificate(text.encode())
            for key_id in certificate.key_ids:
                self.keyring.setdefault(key_id, []).append(certificate.content)
        else:
            text = openssh_line(content)
            self.keyring[ssh_key_id(base64.b64decode(text.split()[1]))] = []
        self.public_keys.append(text.strip())


@dataclasses.dataclass(eq=False, repr=False)
class CommitKeys:
    """Gives a worker the keys that it needs to verify or sign commits, and no others."""

    directory: Directory
    server: ServerKeys
    users_file: UsersFile
    workers: WorkerPool
    limits: StorageLimits

    async def keyring(self, key_ids: Collection[str]) -> Keyring:
        """Returns the server's keys, and those among `key_ids` that a user may use now."""
        directory, users = self.directory, self.users_file.users
        found: dict[str, list[bytes]] = {
            key_id: [] for key_id in key_ids if users.find(Proof("key", bytes.fromhex(key_id)))
        }
        if key_ids:
            lookup = access.commit_keys
            for key_id, content in await directory.many_rows(lookup, key_ids, directory.now_ms()):
                found.setdefault(key_id, []).append(content)
        return found | self.server.keyring

    def signs(self, view: RepositoryView, ref: bytes) -> bool:
        """Returns whether a rule requires the server to sign the commits that it makes for a
        ref.
        """
        resource = Resource(view.path, view.repository_id)
        return signs_commits(self.directory, resource, ref, judged_head(view.row, [ref]))

    async def signer(self, view: RepositoryView, caller: str, copied: list[ListSigners]) -> Signer:
        """Returns what a worker needs to sign commits as the server: the private key, and the
        public keys to verify the commits that it copies.

        Raises what workers raise.
        """
        ids: set[str] = set()
        for job in copied:
            ids |= (await self.workers.run(job, view.describe(), self.limits.worker_timeout_s))[0]
        keyring = await self.keyring(ids)
        now_s = self.directory.now_ms() // 1000
        return Signer(self.server.private_key, self.server.email, now_s, caller, keyring)
