"""An object store or a folder, through obstore: named bytes that appear whole or not at all.

Every method blocks, may be called from any thread, and raises ArchiveUnavailable. This module must
not know what the bytes mean.
"""

from __future__ import annotations

import contextlib
import re
import uuid
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, NotSupportedError, PreconditionError
from obstore.store import LocalStore, ObjectStore, from_url

from quorepo.cluster.archive.faults import ArchiveUnavailable, ArchiveUnusable
from quorepo.cluster.archive.store_url import StoreUrl
from quorepo.storage.disk.layout import fsync_dir, fsync_file
from quorepo.storage.failpoints import failpoint

__all__ = ["INCOMING", "Bucket", "Listed"]

INCOMING = "incoming"  # in a folder: files that do not have their names yet
_PROBE = "conditional-write"
_RETRIES = 3


class Listed(NamedTuple):
    """One object of a listing."""

    name: str
    size_bytes: int
    modified_ms: int


class Bucket:
    """The objects below one URL."""

    def __init__(self, url: str, *, create: bool = False, timeout_s: float = 120.0) -> None:
        """`create` makes a missing folder. Raises InvalidArgument for a wrong URL."""
        self.url = StoreUrl.parse(url)
        with self._doing("open"):
            self._store = _open_store(self.url, create, timedelta(seconds=timeout_s))

    def check_conditional_writes(self) -> None:
        """Raises ArchiveUnusable for a store that would let two writers create one name."""
        if self.create(_PROBE, b"") and self.create(_PROBE, b""):
            raise self._unconditional()

    def create(self, name: str, data: bytes) -> bool:
        """Writes an object durably. Returns False, and changes nothing, if the name is taken."""
        with self._doing(f"write {name} to"):
            failpoint("archive.create.before")
            try:
                self._put(name, data, overwrite=False)
            except (AlreadyExistsError, PreconditionError):
                # S3 also answers so while a rival's write is under way, which may still fail.
                if self.exists(name):
                    return False
                raise
            except (NotSupportedError, NotImplementedError) as error:
                raise self._unconditional() from error
            except BaseError as error:
                if "501 Not Implemented" in str(error):
                    raise self._unconditional() from error
                raise
            failpoint("archive.create.after")
        return True

    def replace(self, name: str, data: bytes) -> None:
        """Overwrites an object. Only an operator's command may do this; a node never does."""
        with self._doing(f"rewrite {name} in"):
            self._put(name, data, overwrite=True)

    def delete(self, name: str) -> None:
        """Removes an object, if it exists. A node never does this."""
        with self._doing(f"delete {name} from"), contextlib.suppress(FileNotFoundError):
            obstore.delete(self._store, name)

    def get(self, name: str) -> memoryview | None:
        """An object's bytes; None if it does not exist."""
        with self._doing(f"read {name} from"), contextlib.suppress(FileNotFoundError):
            return memoryview(obstore.get(self._store, name).bytes())
        return None

    def exists(self, name: str) -> bool:
        with self._doing(f"look for {name} in"), contextlib.suppress(FileNotFoundError):
            obstore.head(self._store, name)
            return True
        return False

    def listing(self, folder: str = "", after: str | None = None) -> Iterator[Listed]:
        """The objects below `folder` whose names sort after `after`. The listing has no order,
        and may be out of date."""
        with self._doing(f"list {folder}/ in"):
            for page in obstore.list(self._store, folder or None, offset=after, chunk_size=1000):
                for one in page:
                    yield Listed(
                        one["path"], one["size"], int(one["last_modified"].timestamp() * 1000)
                    )

    def folders(self, folder: str) -> list[str]:
        """The names of the folders directly in `folder`."""
        with self._doing(f"list {folder}/ in"):
            found = obstore.list_with_delimiter(self._store, folder)["common_prefixes"]
        return sorted(name.rstrip("/").rpartition("/")[2] for name in found)

    def _put(self, name: str, data: bytes, *, overwrite: bool) -> None:
        root = self.url.folder
        if root is None:
            mode: Any = "overwrite" if overwrite else "create"
            obstore.put(self._store, name, data, mode=mode, use_multipart=False)
            return
        # obstore syncs nothing, so a power cut could leave an empty file under the final name.
        # It would also create a root that has vanished, open to all users and on the wrong disk.
        root.stat()
        temporary = f"{INCOMING}/{uuid.uuid4().hex}"
        try:
            obstore.put(self._store, temporary, data, use_multipart=False)
            (root / temporary).chmod(0o600)
            fsync_file(root / temporary)
            obstore.rename(self._store, temporary, name, overwrite=overwrite)
        finally:
            (root / temporary).unlink(missing_ok=True)
        for parent in Path(name).parents:
            fsync_dir(root / parent)

    def _unconditional(self) -> ArchiveUnusable:
        return ArchiveUnusable(
            f"the store of {self.url.location} has no conditional writes (If-None-Match), so two "
            "nodes could overwrite each other",
            next_step="upgrade the store, or use another store",
        )

    @contextlib.contextmanager
    def _doing(self, action: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            cause = _cause(error)
            raise ArchiveUnavailable(f"cannot {action} {self.url.location}: {cause}") from error


def _cause(error: Exception) -> str:
    """Keeps only code and message of a store's XML, because the rest may quote a session token."""
    text = " ".join(str(error).partition("\n\nDebug source")[0].split())
    start, *answer = re.split(r"<\?xml|<Error>", text, maxsplit=1)
    return start + ": ".join(re.findall(r"<(?:Code|Message)>([^<]*)", "".join(answer)))


def _open_store(url: StoreUrl, create: bool, timeout: timedelta) -> ObjectStore:
    if url.folder is not None:
        if create:
            url.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        url.folder.stat()  # for a plain message
        return LocalStore(url.folder)
    config: Any = {key: value for key, value in url.options.items() if key != "allow_http"}
    return from_url(
        url.location,
        config=config,
        client_options={"allow_http": url.allows_http, "timeout": timeout},
        retry_config={"max_retries": _RETRIES, "retry_timeout": timeout},
    )
