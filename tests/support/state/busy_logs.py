"""Logs that fill most tables of both groups, and commands of every kind that meet those rows."""

import contextlib
import random

from quorepo.cluster.state.machine.commands import REQUEST_WINDOW_MS, check_command
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.internal.v1 import webhook_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.storage.errors import InvalidArgument
from support.state.lfs_files import adding
from support.state.odd_commands import fill
from support.state.state_log import Log, pack, replacement, transaction, update

KINDS = pb.Command.DESCRIPTOR.oneofs_by_name["kind"].fields
TIER = b"tier"
HEAD = {"any_old": True, "keeps_former": True}
_WEBHOOK = webhook_pb2.StoredWebhook(url="https://example.org/hook").SerializeToString()


def add_round(log: Log, number: int) -> None:
    """Appends usual commands. Each round changes the rows of the earlier ones, and adds its own."""
    log.configuration(pb.Configuration(replicas=[{"node": f"n{number}", "votes": True}]))
    for body in (_storage_round if log.group else _directory_round)(number):
        log.command(body)
    log.command(pb.BeginTimeline(number=number + 2, cause="recover"))
    log.command(pb.RewindTime(number=number + 1, to_ms=log.now_ms, trusted_ms=log.now_ms))


def add_every_kind(log: Log, rng: random.Random) -> None:
    """Appends retries of earlier requests, odd commands of every kind, and a cut of the history."""
    for entry in rng.sample([one for one in log.entries if one.kind == "command"], 10):
        log.raw(entry.data)

    for kind in [*KINDS] * 3:
        command = pb.Command(version=1, first_seen_ms=log.now_ms, request_id=rng.randbytes(16))
        fill(command, rng, [kind])
        with contextlib.suppress(InvalidArgument):
            check_command(command.SerializeToString(), log.group)
            log.raw(command.SerializeToString())

    log.now_ms += 20 * REQUEST_WINDOW_MS
    log.command(pb.CutHistory(before_ms=log.now_ms))


def _storage_round(number: int):
    yield pb.EnableTier(tier_id=TIER)
    for key in ("a", "b", *(f"r{one}" for one in range(number + 1))):
        refs = (update(f"refs/heads/b{one}", number + 1, any_old=True) for one in range(30))
        packs = [pack(10 * number), pack(10 * number + 1)]
        yield transaction(*refs, packs=packs, repository_id=key)
        yield replacement([10 * number], [10 * number + 2], repository_id=key)
        yield pb.SetHead(repository_id=key, branch=b"refs/heads/b%d" % number, **HEAD)
        yield adding(b"%d" % number, repository_id=key)
        yield pb.LockLfsPath(repository_id=key, path=f"file{number}")
        yield pb.SetEnd(repository_id=key, end={"in_ms": 10**9})
    yield pb.Stored(
        tier_id=TIER, epoch=1, names=[pack(one).digest for one in range(10 * number + 2)]
    )

    for earlier in range(number + 1):
        yield pb.ForkRepository(repository_id=f"fork{earlier}", source_id="a")
    yield pb.UndeleteRepository(repository_id=f"r{number - 1}")
    yield pb.DeleteRepository(repository_id=f"r{number}", retention_ms=10**9)
    yield pb.DeleteRepository(repository_id=f"fork{number - 1}")
    yield pb.PurgeRepository(repository_id=f"fork{number - 1}")


def _directory_round(number: int):
    yield pb.RaiseLevel(level=14)
    yield pb.RegisterNode(name=f"n{number}", replica_id=f"n{number}@1")
    yield pb.AddJoinToken(token_digest=bytes([number]) * 32, expires_ms=2**50)
    yield pb.ReservePath(path=f"new{number}", repository_id=f"r{number}", group=1)
    yield pb.RenamePath(path=f"new{number}", new_path=f"a/{number}", repository_id=f"r{number}")

    for user in (f"u{one}" for one in range(number + 1)):
        token = {"user": user, "kind": "token", "digest": f"{user} {number}".encode().ljust(32)}
        yield ChangeAccess(add_user={"token": token, "role": "read"})
        yield ChangeAccess(add_credential={**token, "digest": token["digest"][::-1]})
        yield ChangeAccess(set_group_member={"user": user, "group": "@a", "is_member": True})
        yield ChangeAccess(revoke_below={"subject": user, "scope": "a/"})
        yield ChangeAccess(set_grant={"subject": user, "scope": "a/", "role": "write"})
    yield ChangeAccess(disable_user={"user": f"u{number - 1}", "disabled": True})

    hook = {"kind": "webhook", "scope": "/", "name": f"h{number}", "record": _WEBHOOK}
    yield ChangeAccess(set_policy={**hook, "unique_url": f"https://example.org/{number}"})
    yield ChangeAccess(
        set_policy={"kind": "rule", "scope": "/", "name": "*", "record": b"\x08\x01"}
    )
    yield ChangeAccess(set_issuer={"name": f"ci{number}", "record": b"keys"})
    yield ChangeAccess(revoke_issued={"issuer": f"ci{number}", "sub": "job"})
