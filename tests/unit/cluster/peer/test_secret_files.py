"""Which modes of a secret file a node takes: one rule for all of them, and for the doctor."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorepo.cluster.peer.certificates import chmod_advice, read_private
from quorepo.storage.errors import ConfigError

NODE, ROOT = 10001, 0


def status(mode: int, owner: int) -> os.stat_result:
    return os.stat_result((0o100000 | mode, 1, 1, 1, owner, NODE, 1, 0, 0, 0))


@pytest.mark.parametrize(
    ("mode", "owner", "step"),
    [
        (0o600, NODE, None),
        (0o400, NODE, None),
        (0o440, ROOT, None),  # of Kubernetes with fsGroup, and of systemd's LoadCredential
        (0o640, NODE, "chmod 600 f"),
        (0o440, NODE, "chmod 600 f"),
        (0o644, ROOT, "defaultMode: 0440"),  # what Kubernetes does unless it is told
        (0o640, ROOT, "defaultMode: 0440"),
        (0o444, ROOT, "defaultMode: 0440"),
    ],
)
def test_root_owned_secret_readable_by_the_nodes_group_counts_as_private(
    mode: int, owner: int, step: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: NODE)
    told = chmod_advice(Path("f"), status(mode, owner))
    assert told is None if step is None else step in str(told)


@pytest.fixture
def secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A file of root's in a folder that this process reads as another user."""
    if os.geteuid() != ROOT:
        pytest.skip("only root can own a file and be somebody else")
    path = tmp_path / "secret"
    path.write_bytes(b"secret")
    os.chown(path, ROOT, NODE)
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)  # the folders above are closed to that user
    group = os.getegid()
    os.setegid(NODE)
    os.seteuid(NODE)
    try:
        yield Path("secret")
    finally:
        os.seteuid(ROOT)
        os.setegid(group)


def set_mode(path: Path, mode: int) -> None:
    os.seteuid(ROOT)
    path.chmod(mode)
    os.seteuid(NODE)


@pytest.mark.parametrize("owner", [NODE, ROOT])
def test_group_accessible_key_is_accepted_only_in_a_setgid_volume(secret: Path, owner: int) -> None:
    os.seteuid(ROOT)
    os.chown(secret, owner, NODE)
    os.chown(".", ROOT, NODE)
    set_mode(secret, 0o660)
    with pytest.raises(ConfigError, match="open to other users"):  # not in such a volume
        read_private(secret, "key_file")
    set_mode(Path(), 0o2775)
    assert read_private(secret, "key_file") == b"secret"
    assert secret.stat().st_mode & 0o777 == (0o600 if owner == NODE else 0o660)


def test_root_owned_secret_is_read_if_group_readable_but_not_if_world_readable(
    secret: Path,
) -> None:
    set_mode(secret, 0o440)
    assert read_private(secret, "tokens_file", "auth") == b"secret"
    set_mode(secret, 0o444)
    with pytest.raises(ConfigError, match="open to other users"):
        read_private(secret, "tokens_file", "auth")
