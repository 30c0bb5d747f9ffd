"""The configuration file: what is accepted, and what each mistake is answered with."""

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.edge import edge_config, running_edge
from support.peer_certificates import authority, now

from quorepo.cluster.peer.certificates import issue_certificate
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.node_config import (
    NodeConfig,
    load_config,
    load_peer_credentials,
    section_model,
)
from quorepo.rpc.config_reference import reference
from quorepo.rpc.edge.access.users_file import FileUsers, load_tokens
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import ConfigError, PermissionDenied

PEERS = 'peers = { n1 = "127.0.0.1:7423", n2 = "127.0.0.1:7433" }'
GOOD = """
[node]
name = "n1"
data_dir = "data/n1"

[cluster]
peers = { n1 = "127.0.0.1:7423", n2 = "127.0.0.1:7433" }

[cluster.tls]
ca_file = "secrets/ca.pem"
certificate_file = "secrets/n1.pem"
key_file = "secrets/n1.key"

[listen]
http = "127.0.0.1:7420"
grpc = "127.0.0.1:7421"
metrics = "127.0.0.1:7422"
peer = "127.0.0.1:7423"

[auth]
tokens_file = "secrets/tokens"
"""


def load(folder: Path, text: str) -> NodeConfig:
    path = folder / "n1.toml"
    path.write_text(text)
    return load_config(path)


def refusal(folder: Path, text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(folder, text)
    return str(caught.value)


def test_paths_resolve_from_the_config_file_and_advertised_addresses_default_to_listen(
    tmp_path: Path,
) -> None:
    config = load(tmp_path, GOOD)
    assert config.node.data_dir == tmp_path / "data/n1"
    assert config.auth.tokens_file == tmp_path / "secrets/tokens"
    assert config.advertise.http_url == "http://127.0.0.1:7420"
    assert config.advertise.grpc_address == "127.0.0.1:7421"
    assert config.advertise.metrics_url == "http://127.0.0.1:7422/metrics"
    assert config.advertise.peer_address == "127.0.0.1:7423"
    assert not config.push.create_on_push
    assert config.workers.count >= 1


def test_every_section_can_be_set(tmp_path: Path) -> None:
    config = load(
        tmp_path,
        GOOD
        + "[push]\ncreate_on_push = true\n[limits]\npush_bytes_max = 1048576\n"
        + "[raft]\nelection_timeout_s_min = 0.6\n[workers]\ncount = 3\nqueue_max = 5\n",
    )
    assert config.push.create_on_push
    assert config.limits.push_bytes_max == 1048576
    assert config.raft.election_timeout_s_min == 0.6
    assert (config.workers.count, config.workers.queue_max) == (3, 5)


def test_seconds_and_bytes_may_have_a_unit(tmp_path: Path) -> None:
    text = '[storage]\nprune_grace_s = "14d"\nhistory_retention_s = 30\nreserve_bytes = "2GiB"\n'
    storage = load(tmp_path, GOOD + text).storage
    assert (storage.prune_grace_s, storage.history_retention_s) == (14 * 86_400, 30)
    assert storage.reserve_bytes == 2**31
    told = refusal(tmp_path, GOOD + text.replace("14d", "6m").replace("GiB", "Gbit"))
    assert "storage.prune_grace_s: '6m' is ambiguous" in told
    assert "storage.reserve_bytes: '2Gbit' is not a valid size" in told


def test_loaded_configuration_is_immutable(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD)
    with pytest.raises(ValueError, match="frozen"):
        config.node.name = "n2"  # type: ignore[misc]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("name =", "nmae =", "unknown key 'node.nmae'; did you mean 'name'?"),
        ("[listen]", "[listn]", "unknown section 'listn'; did you mean 'listen'?"),
        ("[auth]", "[auth]\nzzz = 1", "nothing was started:\n  unknown key 'auth.zzz'"),
        ('data_dir = "data/n1"\n', "", "missing key 'node.data_dir'"),
        ('"n1"', '"N1"', "node.name: node name 'N1' must be"),
        ('"n1"', '"n9"', "node.name 'n9' is not in cluster.peers (n1, n2)"),
        ('http = "127.0.0.1:7420"', 'http = "0.0.0.0:7420"', "is not a loopback address"),
        (
            'http = "127.0.0.1:7420"',
            'http = "10.0.0.7:7420"',
            "section [http.tls], or use 127.0.0.1 or",
        ),
        ('http = "127.0.0.1:7420"', 'http = "git.example:7420"', "is not a loopback address"),
        ('n2 = "127.0.0.1:7433"', 'n2 = "0.0.0.0:7433"', "name the one to connect to"),
        ('n2 = "127.0.0.1:7433"', 'n2 = "[::]:7433"', "name the one to connect to"),
        ('peer = "127.0.0.1:7423"', 'peer = "0.0.0.0:7423"', "but this node advertises"),
        (
            "[auth]",
            '[advertise]\nssh_address = "git.example:22"\n[auth]',
            "without listen.ssh nothing",
        ),
        ("ca_file =", "ca_fiel =", "unknown key 'cluster.tls.ca_fiel'; did you mean 'ca_file'?"),
        ("[cluster.tls]", "[cluster.tsl]", "unknown key 'cluster.tsl'; did you mean 'tls'?"),
        ('http = "127.0.0.1:7420"', 'http = "127.0.0.1:0"', "port must be 1 to 65535"),
        ('http = "127.0.0.1:7420"', 'http = "7420"', "expected HOST:PORT"),
        ('http = "127.0.0.1:7420"', 'http = "127.0.0.1:7421"', "http and grpc both listen on"),
        ('n2 = "127.0.0.1:7433"', 'n2 = "127.0.0.1:7423"', "have one address '127.0.0.1:7423'"),
        ('peer = "127.0.0.1:7423"', 'peer = "127.0.0.1:9"', "but this node advertises"),
        ('"secrets/tokens"', '"data/n1/tokens"', "auth.tokens_file must lie outside"),
        ('"secrets/ca.pem"', '"data/n1/ca"', "cluster.tls.ca_file must lie outside"),
        ('"secrets/n1.pem"', '"data/n1/c"', "cluster.tls.certificate_file must lie outside"),
        ('"secrets/n1.key"', '"data/n1/k"', "cluster.tls.key_file must lie outside"),
        ("[auth]", "[auth", "is not TOML"),
        (PEERS, "", "exactly one of peers, bootstrap, bootstrap_expect and join"),
        ("[cluster]", "[cluster]\nbootstrap = true", "found peers and bootstrap"),
        ("[cluster]", "[cluster]\nbootstrap_expect = 2", "found peers and bootstrap_expect"),
        ("[auth]", '[http.tls]\nkey_file = "k"\n[auth]', "give both or neither"),
        ("[auth]", '[http.tls]\nkye_file = "k"\n[auth]', "did you mean 'key_file'?"),
        ("[auth]", '[advertise]\ngrpc_address = "0.0.0.0:1"\n[auth]', "name the one"),
    ],
)
def test_each_configuration_error_is_named(
    tmp_path: Path, old: str, new: str, expected: str
) -> None:
    assert old in GOOD
    assert expected in refusal(tmp_path, GOOD.replace(old, new, 1))


def test_unknown_key_in_a_nested_section_suggests_the_closest_key(tmp_path: Path) -> None:
    message = refusal(tmp_path, GOOD + "[limits]\npush_bytes_maxx = 1\n")
    assert "unknown key 'limits.push_bytes_maxx'; did you mean 'push_bytes_max'?" in message
    message = refusal(tmp_path, GOOD + "[raft]\nheartbeat_interval_s = 5\n")
    assert "election_timeout_s_min must be above" in message


def test_all_mistakes_are_listed_at_once(tmp_path: Path) -> None:
    message = refusal(tmp_path, GOOD.replace("http =", "htp =") + "[workers]\ncount = 0\n")
    assert "unknown key 'listen.htp'" in message
    assert "missing key 'listen.http'" in message
    assert "workers.count" in message


def test_a_missing_or_binary_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.toml': No such file"):
        load_config(tmp_path / "absent.toml")
    (tmp_path / "binary.toml").write_bytes(b"\xff\xfd")
    with pytest.raises(ConfigError, match="not UTF-8"):
        load_config(tmp_path / "binary.toml")


@pytest.mark.parametrize("address", ["[::1]:7420", "127.9.9.9:1", "localhost:65535"])
def test_every_loopback_address_is_accepted(tmp_path: Path, address: str) -> None:
    config = load(tmp_path, GOOD.replace("127.0.0.1:7420", address, 1))
    assert config.advertise.http_url == f"http://{address}"


def test_an_address_splits_into_host_and_port() -> None:
    assert split_address("[::1]:7420") == ("::1", 7420)
    assert split_address("localhost:1") == ("localhost", 1)
    for wrong in ("::1:7420", ":1", "host:", "host:65536", "host:٣"):
        with pytest.raises(ValueError, match=r"address|HOST:PORT|port"):
            split_address(wrong)


def private(path: Path, content: str) -> Path:
    path.write_text(content)
    path.chmod(0o600)
    return path


def test_config_accepts_peer_addresses_that_are_not_loopback(tmp_path: Path) -> None:
    text = GOOD.replace('peer = "127.0.0.1:7423"', 'peer = "0.0.0.0:7423"')
    text = text.replace('n1 = "127.0.0.1:7423"', 'n1 = "n1.example:7423"')
    text = text.replace('n2 = "127.0.0.1:7433"', 'n2 = "10.0.0.2:7423"')
    config = load(tmp_path, text + '[advertise]\npeer_address = "n1.example:7423"\n')
    assert config.listen.peer == "0.0.0.0:7423"
    assert config.cluster.peers["n2"] == "10.0.0.2:7423"


@pytest.mark.parametrize("listener", ["http", "grpc", "metrics"])
def test_clients_on_other_machines_need_tls(tmp_path: Path, listener: str) -> None:
    port = {"http": 7420, "grpc": 7421, "metrics": 7422}[listener]
    text = ways("bootstrap = true").replace(f'{listener} = "127.0.0.1:', f'{listener} = "0.0.0.0:')
    assert f"listen.{listener} '0.0.0.0:{port}' is not a loopback" in refusal(tmp_path, text)
    config = load(tmp_path, text + f'[advertise]\nhost = "git1.example"\n[{listener}.tls]\n')
    advertised = {
        "http": (config.advertise.http_url, "https://git1.example:7420"),
        "grpc": (config.advertise.grpc_address, "git1.example:7421"),
        "metrics": (config.advertise.metrics_url, "https://git1.example:7422/metrics"),
    }
    assert advertised[listener][0] == advertised[listener][1]


def ways(text: str) -> str:
    return GOOD.replace(PEERS, text).replace(
        "[cluster.tls]", '[cluster.tls]\nca_key_file = "secrets/ca.key"'
    )


def test_bootstrap_and_join_settings_are_validated(tmp_path: Path) -> None:
    assert load(tmp_path, ways("bootstrap = true")).cluster.bootstrap
    joins = 'join = ["127.0.0.1:7423", "n2.example:7423"]'
    assert load(tmp_path, ways(joins + '\njoin_token_file = "token"')).cluster.join_token_file
    secret = '\nbootstrap_secret_file = "secret"'
    assert load(tmp_path, ways(f"{joins}\nbootstrap_expect = 2{secret}")).cluster.bootstrap_expect
    assert load(tmp_path, ways(joins + secret)).cluster.makes_its_certificate
    for text, expected in [
        (f'{joins}{secret}\njoin_token_file = "t"', "or for `join` without join_token_file"),
        (f"{joins}\nbootstrap_expect = 3{secret}", "bootstrap_expect is 3, but join lists 2"),
        (f"{joins}\nbootstrap_expect = 2", "bootstrap_expect needs bootstrap_secret_file"),
        (f"bootstrap = true{secret}", "bootstrap_secret_file is for bootstrap_expect"),
        ('bootstrap = true\njoin_token_file = "t"', "join_token_file is for `join`"),
        ('join = ["a:1", "a:1"]', "join has an address twice"),
    ]:
        assert expected in refusal(tmp_path, ways(text))
    without_key = ways("bootstrap = true").replace("ca_key_file", "#")
    assert "bootstrap makes a CA: say where its key goes" in refusal(tmp_path, without_key)
    without_key = ways(joins + secret).replace("ca_key_file", "#")
    assert "bootstrap_secret_file makes a CA" in refusal(tmp_path, without_key)


def test_node_name_defaults_to_the_host_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "N7.example.com")
    text = ways("bootstrap = true").replace('name = "n1"\n', "").replace("127.0.0.1", "0.0.0.0", 3)
    text += "[http.tls]\n[grpc.tls]\n[metrics.tls]\n"
    config = load(tmp_path, text)
    assert config.node.name == "n7"
    assert config.advertise.http_url == "https://n7.example.com:7420"
    monkeypatch.setattr("socket.gethostname", lambda: "under_score")
    assert "node name 'under_score' must be" in refusal(tmp_path, text)


def test_tokens_may_be_digests_with_a_role(tmp_path: Path) -> None:
    digest = hashlib.sha256(b"secret-of-the-bot").hexdigest()
    path = private(tmp_path / "tokens", f'bot = {{ sha256 = "{digest}", role = "read" }}\n')
    with running_edge(edge_config(tmp_path / "data")) as server:
        server.edge.base.users_file.users = FileUsers(load_tokens(path))
        logins = server.edge.access.logins
        bot = server.do(logins.by_header("Bearer secret-of-the-bot"))

        async def require(action):
            server.edge.access.guard.require(bot, action, Resource("a"))

        server.do(require("read"))
        for action in ("write", "create", "delete", "admin"):
            with pytest.raises(PermissionDenied, match="has the role 'read'"):
                server.do(require(action))
    for content, expected in [
        (f'a = {{ sha256 = "{digest}" }}\n', "`sha256`, `ssh_keys` or both"),
        (f'a = {{ sha256 = "{digest}", role = "root" }}\n', "of none, read, write, admin"),
        ('a = { sha256 = "00", role = "read" }\n', "64 lowercase hex digits"),
        ('a = "secret-of-the-bot-and-more"\nb = "secret-of-the-bot-and-more"\n', "same token"),
    ]:
        with pytest.raises(ConfigError, match=expected):
            load_tokens(private(path, content))


def test_certificates_are_read_from_their_files(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD)
    with pytest.raises(ConfigError, match=r"cluster\.tls\.ca_file .*secrets/ca\.pem"):
        load_peer_credentials(config)
    (tmp_path / "secrets").mkdir()
    issued = issue_certificate(authority(), "n1", now())
    for path, content in (
        (config.cluster.tls.ca_file, authority().certificate_pem),
        (config.cluster.tls.certificate_file, issued.certificate_pem),
        (config.cluster.tls.key_file, issued.key_pem),
    ):
        path.write_bytes(content)
        path.chmod(0o600)
    assert load_peer_credentials(config).node == "n1"


def test_tokens_file_needs_valid_user_names_and_unique_long_tokens(tmp_path: Path) -> None:
    path = private(tmp_path / "tokens", f'admin = "{"a" * 20}"\nci-bot = "{"b" * 20}"\n')
    assert load_tokens(path) == {"admin": "a" * 20, "ci-bot": "b" * 20}
    for content, expected in [
        (f'a = "{"x" * 20}"\nb = "{"x" * 20}"\n', "two users have the same token"),
        ('a = "short"\n', "at least 20 characters"),
        ("a = 7\n", "must be a string"),
        (f'"a b" = "{"x" * 20}"\n', "user name 'a b' is not usable"),
        ("a = \n", "is not TOML"),
    ]:
        with pytest.raises(ConfigError, match=expected):
            load_tokens(private(path, content))


def test_generated_configuration_reference_is_up_to_date() -> None:
    path = Path(__file__).resolve().parents[4] / "docs" / "configuration.md"
    hint = "run `make generate` and commit the result"
    assert path.read_text(encoding="utf-8") == reference(), hint


def test_reference_lists_every_key_once_and_under_50_outside_the_expert_section() -> None:
    def keys(model: Any, prefix: str = "") -> Iterator[str]:
        for name, field in model.model_fields.items():
            section = section_model(field.annotation)
            yield from keys(section, f"{prefix}{name}.") if section else [prefix + name]

    row = re.compile(r"^\| `([\w.]+)` \|", re.MULTILINE)
    first, experts = reference().split("## For experts")
    sections = (text.split("]", 1) for text in first.split("## [")[1:])
    usual = [f"{name}.{key}" for name, text in sections for key in row.findall(text)]
    assert sorted([*usual, *row.findall(experts)]) == sorted(keys(NodeConfig))
    assert len(usual) < 50
    assert "| required |" not in experts
