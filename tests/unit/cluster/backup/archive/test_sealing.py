"""Objects are valid only unchanged, in their place and with the right key."""

import base64
import stat

import pytest
from support.state.state_log import update

from quorepo.cluster.backup.archive import sealing
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnusable
from quorepo.cluster.backup.archive.sealing import Sealer, read_keys
from quorepo.storage.errors import ConfigError

KEY, OTHER = bytes(range(32)), bytes(32)


@pytest.mark.parametrize("keys", [[], [KEY]])
@pytest.mark.parametrize("compress", [False, True])
def test_every_flipped_byte_and_every_truncation_is_detected(keys, compress):
    sealer = Sealer(keys)
    sealed = sealer.seal("name", b"body", compress=compress)
    assert sealer.open("name", sealed) == b"body"
    for at, byte in enumerate(sealed):
        for harmed in (sealed[:at], sealed[:at] + bytes([byte ^ 2]) + sealed[at + 1 :]):
            with pytest.raises(ArchiveDamaged):
                sealer.open("name", harmed)
    with pytest.raises(ArchiveDamaged):
        sealer.open("another name", sealed)


def test_renamed_encrypted_object_is_detected_even_with_a_recomputed_checksum():
    sealed = Sealer([KEY]).seal("name", b"body", compress=False)[:-4]
    with pytest.raises(ArchiveDamaged, match="changed after encryption"):
        Sealer([KEY]).open("other", sealed + sealing._check(b"other", sealed))


@pytest.mark.parametrize(
    ("written", "given", "told"),
    [
        ([KEY], [], "no key was given"),
        ([KEY], [OTHER], "another key"),
        ([], [KEY], "not encrypted"),
    ],
)
def test_wrong_key_is_not_reported_as_damage(written, given, told):
    with pytest.raises(ArchiveUnusable, match=told):
        Sealer(given).open("name", Sealer(written).seal("name", b"body", compress=True))


def test_unknown_key_error_advises_adding_the_key_to_the_file_and_keeping_the_others():
    with pytest.raises(ArchiveUnusable, match=r"add it as a line.*keep the other lines"):
        Sealer([OTHER]).open("name", Sealer([KEY]).seal("name", b"body", compress=True))


def test_first_key_encrypts_and_every_key_decrypts():
    sealed = Sealer([KEY, OTHER]).seal("name", b"body", compress=True)
    assert Sealer([KEY]).open("name", sealed) == Sealer([OTHER, KEY]).open("name", sealed)


def test_newer_format_is_refused_with_advice_to_upgrade(monkeypatch):
    with monkeypatch.context() as newer:
        newer.setattr(sealing, "FORMAT_VERSION", 2)
        sealed = Sealer().seal("name", b"body", compress=True)
    with pytest.raises(ArchiveUnusable, match=r"archive format 2.*use a newer quorepo"):
        Sealer().open("name", sealed)


@pytest.mark.parametrize("keys", [[], [KEY]])
def test_only_an_unencrypted_archive_contains_plaintext(group, archive, root, keys):
    archive.sealer = Sealer(keys)
    group.push(update("refs/heads/main", 1), packs=[group.pack(b"trade secret")])
    group.write_segment()
    group.write_base()
    files = [path for path in root.rglob("*") if path.is_file()]
    assert any(b"trade secret" in path.read_bytes() for path in files) == (not keys)
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}


def key_file(folder, text, mode=0o600, encoding="utf-8"):
    path = folder / "key"
    path.write_bytes(text.encode(encoding))
    path.chmod(mode)
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_key_file_may_have_bom_crlf_comments_hex_or_base64(tmp_path, encoding):
    text = f"\ufeff{KEY.hex().upper()} \r\n\r\n# before\r\n{base64.b64encode(OTHER).decode()}"
    assert read_keys(key_file(tmp_path, text, encoding=encoding)) == [KEY, OTHER]


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le"])
def test_undecodable_key_file_is_not_reported_as_a_lost_key(tmp_path, encoding):
    with pytest.raises(ConfigError, match="save it as UTF-8") as refusal:
        read_keys(key_file(tmp_path, f"# clé\n{KEY.hex()}", encoding=encoding))
    assert "no copy" not in str(refusal.value)


@pytest.mark.parametrize("text", ["", "my passphrase", KEY.hex()[:32], "z" * 64])
def test_error_for_a_key_file_without_a_key_explains_how_to_generate_one(tmp_path, text):
    with pytest.raises(ConfigError, match="openssl rand"):
        read_keys(key_file(tmp_path, text))


def test_a_key_that_all_may_read_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="chmod 600"):
        read_keys(key_file(tmp_path, KEY.hex(), 0o644))


def test_lost_key_error_explains_how_to_recover(tmp_path):
    with pytest.raises(ConfigError, match=r"from another node.*If no copy is left"):
        read_keys(tmp_path / "lost")
    sealer, other = Sealer([KEY]), Sealer([OTHER])
    with pytest.raises(ArchiveUnusable, match=f"{sealer.key_id}.*{other.key_id}.*no copy is left"):
        other.open("name", sealer.seal("name", b"", compress=False))
