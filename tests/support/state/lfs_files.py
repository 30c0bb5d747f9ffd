"""LFS files in the commands of a log."""

import hashlib

from quorepo.internal.v1 import log_pb2
from support.state.state_log import REPOSITORY


def oid_of(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def adding(*contents: bytes, repository_id: str = REPOSITORY) -> log_pb2.AddLfsFiles:
    files = [log_pb2.LfsFile(oid=oid_of(content), size=len(content)) for content in contents]
    return log_pb2.AddLfsFiles(repository_id=repository_id, files=files)
