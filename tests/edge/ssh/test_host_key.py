"""The same host keys for all nodes, made of what they share, or given."""

import datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from support.edge import edge_config, running_edge
from support.ssh import keygen, needs_openssh, scanned_host_keys, tls_with

from quorepo.cluster.peer.authority import (
    authority_of_secret,
    make_bootstrap_secret,
    read_bootstrap_secret,
)
from quorepo.cluster.peer.certificates import (
    authority_of_key,
    extended_authority,
    key_pem,
    make_authority,
    strict_pem,
)
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.credentials import host_keys
from quorepo.rpc.node.file_checks import file_warnings
from quorepo.rpc.node.serve import prepare
from quorepo.storage.errors import ConfigError
from quorepo.v1 import cluster_pb2

NOW = datetime.datetime.now(datetime.UTC)
ED25519, ECDSA = "ssh-ed25519", "ecdsa-sha2-nistp256"


def private(path: Path, content: bytes, mode: int = 0o600) -> Path:
    path.write_bytes(content)
    path.chmod(mode)
    return path


def offered(ca_key=None, **settings):
    """Returns the public host keys by type."""
    found = host_keys(SshSection(**settings), tls_with(ca_key))
    keys = (serialization.load_ssh_private_key(one, None).public_key() for one in found)
    form = serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    return dict(key.public_bytes(*form).decode().split() for key in keys)


def test_each_new_ca_derives_its_own_ed25519_and_ecdsa_host_keys(tmp_path: Path) -> None:
    one, other = (offered(private(tmp_path / "ca", make_authority(NOW).key_pem)) for _ in range(2))
    assert list(one) == [ED25519, ECDSA]
    assert not one.items() & other.items()


def test_a_ca_key_in_utf16_gives_the_same_host_keys(tmp_path: Path) -> None:
    pem = make_authority(NOW).key_pem
    converted = pem.decode().encode("utf-16")
    assert offered(private(tmp_path / "a", converted)) == offered(private(tmp_path / "b", pem))


def test_derived_host_keys_are_stable_and_an_old_ca_derives_an_ecdsa_key_only_if_configured(
    tmp_path: Path,
) -> None:
    """Clients remember the keys: another derivation would lock them out."""
    key = ec.derive_private_key(12345678901234567890, ec.SECP256R1())
    ca_key = private(tmp_path / "ca", key_pem(key))
    before = {ED25519: "AAAAC3NzaC1lZDI1NTE5AAAAIBWV1GFbIFA09LV4qmNeCH5XEyiBvu9NkupJX+89H0IN"}
    assert offered(ca_key) == before
    after = offered(ca_key, derived_host_keys=["ed25519", "ecdsa"])
    assert after.pop(ECDSA).endswith("3wQjZ9rHYwvnj8VMhIaPiwj3q8llhJYmn3i2v2coarM=")
    assert after == before


@pytest.mark.parametrize(
    ("secret", "types"),
    [(b"quorepo-bootstrap-1:" + b"A" * 43, [ED25519]), (make_bootstrap_secret(), [ED25519, ECDSA])],
    ids=["old", "new"],
)
def test_bootstrap_secret_gives_a_new_node_the_host_key_types_of_its_cluster(
    tmp_path, secret, types
):
    authority = authority_of_secret(read_bootstrap_secret(private(tmp_path / "s", secret)), NOW)
    assert list(offered(private(tmp_path / "ca", authority.key_pem))) == types


def founded(folder: Path, release: str, **ssh):
    """Returns the configuration of a node that has started once, and its CA."""
    key = ec.derive_private_key(12345678901234567890, ec.SECP256R1())
    authority = authority_of_key(key, NOW, is_marked=release == "now")
    line = b"quorepo-ssh-host-keys: ed25519 ecdsa\n" * (release == "0.9.0")
    folder.mkdir(exist_ok=True)
    private(folder / "tokens.toml", b'admin = "a-token-of-sufficient-length"')
    private(folder / "ca.pem", authority.certificate_pem)
    tls = tls_with(private(folder / "ca.key", authority.key_pem + line))
    config = edge_config(folder / "data", ssh=ssh, cluster={"bootstrap": True, "tls": tls})
    prepare(config, folder / "quorepo.toml")
    return config, authority


@pytest.mark.parametrize("release", ["0.8.0", "0.9.0", "now"])
def test_host_keys_and_algorithms_are_unchanged_if_the_ca_key_is_stripped_to_its_pem(
    tmp_path, release
):
    config, authority = founded(tmp_path, release)
    tls = config.cluster.tls

    def offer():
        return offered(tls.ca_key_file), offered_algorithms(config.ssh, tls)

    before = offer()
    assert (ECDSA in before[0]) == ("hmac-sha1" not in before[1].macs) == (release != "0.8.0")
    assert not list(file_warnings(config))
    private(tls.ca_key_file, strict_pem(authority.key_pem))
    private(tls.ca_file, extended_authority(authority, NOW))
    assert tls.certificate_file.with_suffix(".ssh-defaults").exists() == (release == "0.9.0")
    assert offer() == before
    warnings = [one for one in file_warnings(config) if str(tls.ca_key_file) in one]
    assert len(warnings) == (release != "0.8.0")

    own = authority_of_key(ec.generate_private_key(ec.SECP256R1()), NOW)
    private(tls.ca_file, authority.certificate_pem + own.certificate_pem)
    assert list(offered(private(tls.ca_key_file, own.key_pem))) == [ED25519]


def test_health_reports_nodes_whose_host_keys_or_algorithms_differ(tmp_path: Path) -> None:
    key = key_pem(ec.generate_private_key(ec.SECP256R1()))
    plain, pasted = private(tmp_path / "a", key), private(tmp_path / "b", b"Our key:\n" + key)
    configs = {
        "new": founded(tmp_path / "new", "now")[0],
        "without the mark": founded(tmp_path / "old", "0.8.0")[0],
        "file": founded(tmp_path / "file", "now", host_key_files=[plain])[0],
        "pasted file": founded(tmp_path / "pasted", "now", host_key_files=[pasted])[0],
    }
    nodes = {}
    for name, config in configs.items():
        with running_edge(config) as running:
            nodes[name] = running.edge.health.node_reports

    def problems(node, report):
        status = cluster_pb2.GetStatusResponse(nodes=[{"name": "n1"}, {"name": "n2"}])
        views = [{"node": "n2", "access": report}]
        nodes[node].add_reports(status.nodes, core_pb2.CoreStatus(views=views))
        return {one.kind: one.severity for one in assess(status).problems if "differ" in one.kind}

    reports = {name: node._own_report() for name, node in nodes.items()}
    note = {"ssh_algorithms_differ": "info"}
    assert problems("new", reports["without the mark"]) == {"settings_differ": "warning", **note}
    assert problems("new", reports["new"]) == problems("file", reports["pasted file"]) == {}
    assert problems("new", {"users_digest": reports["new"].users_digest}) == {}


@needs_openssh
def test_existing_openssh_host_key_files_are_served(tmp_path: Path) -> None:
    files = [keygen(tmp_path / kind, "-t", kind) for kind in ("rsa", "ecdsa", "ed25519")]
    private(tmp_path / "tokens.toml", b'admin = "a-token-of-sufficient-length"')
    config = edge_config(tmp_path / "data", ssh={"host_key_files": files})
    with running_edge(config):
        served = scanned_host_keys(config.listen.ssh)
    assert served == dict(file.with_suffix(".pub").read_text().split()[:2] for file in files)


@needs_openssh
def test_host_key_files_replace_derived_keys_unless_derived_host_keys_is_set(
    tmp_path: Path,
) -> None:
    ca_key = private(tmp_path / "ca", make_authority(NOW).key_pem)
    file = keygen(tmp_path / "key", "-ted25519")
    assert list(offered(ca_key, host_key_files=[file])) == [ED25519]
    both = offered(ca_key, host_key_files=[file], derived_host_keys=["ecdsa"])
    assert both == offered(ca_key) | offered(host_key_files=[file])
    with pytest.raises(ConfigError, match=r"key' and ssh\.derived_host_keys .* the same type"):
        offered(ca_key, host_key_files=[file], derived_host_keys=["ed25519"])


def test_unusable_host_key_is_refused_with_the_cause(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read ssh\.host_key_files .*none"):
        offered(host_key_files=[tmp_path / "none"])
    with pytest.raises(ConfigError, match=r"ssh\.host_key_files .* is open to other users"):
        offered(host_key_files=[private(tmp_path / "open", b"key", 0o644)])
    with pytest.raises(ConfigError, match="no unencrypted private key"):
        offered(host_key_files=[private(tmp_path / "wrong", b"key")])
    pem = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    with pytest.raises(ConfigError, match="is not an EC key"):
        offered(private(tmp_path / "rsa", pem))


@needs_openssh
def test_encrypted_or_public_key_file_gets_advice_that_keeps_the_host_key(tmp_path: Path) -> None:
    key = keygen(tmp_path / "key", "-ted25519", "-N", "a passphrase")
    with pytest.raises(ConfigError, match="is encrypted; remove the passphrase"):
        offered(host_key_files=[key])
    with pytest.raises(ConfigError, match=r"not its \.pub file"):
        offered(host_key_files=[private(key, key.with_suffix(".pub").read_bytes())])


def test_ssh_config_without_a_host_key_is_refused_with_the_missing_setting(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"listen\.ssh needs ssh\.host_key_file"):
        edge_config(tmp_path / "data", ssh={})
    with pytest.raises(ValueError, match=r"derived_host_keys needs cluster\.tls\.ca_key_file"):
        edge_config(tmp_path / "data", ssh={"derived_host_keys": ["ecdsa"]})
