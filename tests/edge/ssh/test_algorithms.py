"""New clusters offer fast algorithms without SHA-1, old ones lose none, and settings win."""

import datetime
import re
import subprocess

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from support.edge import edge_config, running_edge
from support.ssh import make_key, needs_openssh, ssh_command, tls_with

from quorepo.cluster.peer.certificates import key_pem, make_authority
from quorepo.rpc.config.sections import SshSection
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.storage.errors import ConfigError

CHACHA = "chacha20-poly1305@openssh.com"
OMITTED = {CHACHA, "hmac-sha1", "hmac-sha1-etm@openssh.com", "diffie-hellman-group14-sha1"}


def offered(ca_key, **settings):
    return set().union(*offered_algorithms(SshSection(**settings), tls_with(ca_key)))


def greet(key, port):
    """Returns OpenSSH's debug output of one login."""
    command = [*ssh_command(key, "BatchMode=yes"), "-Tnvvv", "-p", port, "git@127.0.0.1"]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stderr


def test_only_a_new_cluster_omits_chacha20_and_sha1(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.write_bytes(key_pem(ec.generate_private_key(ec.SECP256R1())))
    new.write_bytes(make_authority(datetime.datetime.now(datetime.UTC)).key_pem)
    assert offered(old) ^ offered(new) == OMITTED < offered(old)
    assert offered(None) == offered(tmp_path / "missing") == offered(old)
    assert offered(new, macs=["hmac-sha1"]) & OMITTED == {"hmac-sha1"}


@pytest.mark.parametrize("name", ["aes128-cbc", "none", "aes128-ctr,aes256-ctr", "hmac-sha1"])
def test_an_unsupported_cipher_is_refused_with_the_choices(name):
    with pytest.raises(ConfigError, match=rf"ssh\.ciphers lists '{name}'.*aes256-gcm@openssh"):
        offered(None, ciphers=[name])


@needs_openssh
def test_client_negotiates_only_the_configured_cipher_mac_and_key_exchange(tmp_path):
    make_key(key := tmp_path / "key")
    (tmp_path / "tokens.toml").touch(0o600)
    (tmp_path / "tokens.toml").write_text('admin = "a-token-of-sufficient-length"')
    lists = {
        "ciphers": ["aes256-ctr"],
        "macs": ["hmac-sha2-512"],
        "key_exchanges": ["ecdh-sha2-nistp384"],
    }
    config = edge_config(tmp_path / "data", ssh={"host_key_files": [key], **lists})
    with running_edge(config):
        output = greet(key, config.listen.ssh.rpartition(":")[2])
    assert "kex: algorithm: ecdh-sha2-nistp384" in output
    assert "server->client cipher: aes256-ctr MAC: hmac-sha2-512 " in output
    # The refusal of the login (51) came without an empty packet (2) before it.
    assert set(re.findall(r"receive packet: type (\d+)", output)) & {"2", "51"} == {"51"}
