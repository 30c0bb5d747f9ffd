"""Reads one repository's current state from the running cluster, for a restore."""

from collections.abc import Callable, Iterable, Sequence

from quorepo import Client, errors
from quorepo.types import Repository

_BATCH_MAX = 1000


def live_repository(client: Client, path: str) -> Repository | None:
    """Returns the running cluster's repository at `path`; None if there is none."""
    try:
        return client.repositories.get(path)
    except errors.NotFound:
        return None


def live_refs(client: Client, path: str) -> dict[bytes, str]:
    """Returns the refs of the running cluster's repository at `path`, as object ids by ref name."""
    return {ref.name: ref.oid for ref in client.refs.list(path)}


def live_lfs_files(client: Client, path: str) -> set[bytes]:
    """Returns the SHA-256 ids of the LFS files of the repository at `path`.

    The set is empty if listing is denied, as re-uploading is harmless.
    """
    try:
        return {bytes.fromhex(one.oid_sha256) for one in client.lfs.files(path)}
    except errors.PermissionDenied:
        return set()


def head_of(live: Repository) -> bytes:
    """Returns the name of the branch that HEAD points to, or the commit id of a detached HEAD."""
    return live.detached_head_oid.encode() or live.head


def missing_object_ids(client: Client, path: str, oids: Iterable[str]) -> set[str]:
    """Returns those `oids` that the running cluster's repository at `path` lacks.

    No walk is needed: a stored object brings all it refers to (storage/DESIGN.md, invariant 3).
    """
    lacking = set(oids)

    def ask(batch: Sequence[str]) -> None:
        lacking.difference_update(one.oid for one in client.commits.check_objects(path, batch))

    in_batches(ask, list(lacking))
    return lacking


def in_batches[T](call: Callable[[Sequence[T]], object], items: Sequence[T]) -> None:
    """Calls `call` with batches of `items`, and halves the batch size on each LimitExceeded."""
    done, size = 0, min(len(items), _BATCH_MAX)
    while done < len(items):
        try:
            call(items[done : done + size])
            done += size
        except errors.LimitExceeded:
            size //= 2
            if not size:
                raise
