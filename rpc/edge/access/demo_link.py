"""The link of `quorepo demo` that signs in as its admin.

The link holds a random code, which the demo writes beside its file of users. No key of the
configuration switches this on, and a node that other machines can reach never looks for the file.
"""

import hmac

from quorepo.rpc.common.loopback import is_local_endpoint
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import Unauthenticated
from quorepo.storage.processes.external_calls import STALLED_S, ExternalCall

CODE_FILE = "demo-link"
_USER = "admin"


class DemoLink:
    """Checks the code in the sign-in link of `quorepo demo`, and returns the demo's admin."""

    def __init__(self, users_file: UsersFile, config: NodeConfig) -> None:
        self._users_file = users_file
        self._file = config.auth.tokens_file.with_name(CODE_FILE)
        self._is_local = is_local_endpoint(config.listen.http)
        self._read_code = ExternalCall("the folder of auth.tokens_file", self._code)

    async def holder(self, code: bytes) -> Identity:
        """Returns the demo's admin if `code` is the one in the sign-in link.

        Raises Unauthenticated.
        """
        own = await self._read_code.run(STALLED_S)
        identity = self._users_file.users.with_token(_USER, b"")
        if not own or not hmac.compare_digest(own, code) or identity is None:
            raise Unauthenticated("this link works only in the demo that printed it")
        return identity

    def _code(self) -> bytes:
        return (
            self._file.read_bytes().strip()
            if self._is_local and exists(self._file, on_error=False)
            else b""
        )
