"""A configuration file of a release is read here, and means the same."""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from released.program import OURS, Program, only_the_last_release

# How a node gets into its cluster, as `quorepo init` is asked. No file has the keys of two of them.
WAYS = {
    "alone": ("--bootstrap",),
    "together": (
        "--bootstrap-expect",
        "2",
        "--join",
        "n1.example:7423",
        "--join",
        "n2.example:7423",
    ),
    "joining": ("--join", "n1.example:7423"),
}
# Every other key that is no number and no switch: their values are made up from the schema.
TEXTS = """
node.name = "n1"
node.data_dir = "/srv/data"
node.pid_file = "/run/quorepo.pid"
node.proxy_url = "http://proxy.example:3128"
cluster.peers = { n1 = "n1.example:7423", n2 = "n2.example:7423" }
cluster.preferred_leaders = ["n1"]
cluster.tls.ca_file = "/srv/tls/ca.pem"
cluster.tls.ca_key_file = "/srv/tls/ca.key"
cluster.tls.certificate_file = "/srv/tls/node.pem"
cluster.tls.key_file = "/srv/tls/node.key"
listen.http = "0.0.0.0:7420"
listen.grpc = "0.0.0.0:7421"
listen.metrics = "0.0.0.0:7422"
listen.peer = "0.0.0.0:7423"
listen.raft = "0.0.0.0:7424"
listen.ssh = "0.0.0.0:7425"
listen.trusted_proxies = ["10.0.8.0/24"]
advertise.host = "n1.example"
advertise.http_url = "https://git.example"
advertise.public_url = "https://example.com/git"
advertise.grpc_address = "n1.example:8421"
advertise.metrics_url = "https://n1.example:8422/metrics"
advertise.peer_address = "n1.example:7423"
advertise.ssh_address = "n1.example:22"
auth.tokens_file = "/srv/secrets/tokens"
ssh.host_key_files = ["/srv/secrets/host-key-rsa"]
ssh.derived_host_keys = ["ecdsa"]
ssh.ciphers = ["aes256-gcm@openssh.com"]
ssh.macs = ["hmac-sha2-512-etm@openssh.com"]
ssh.key_exchanges = ["curve25519-sha256"]
git.hidden_refs = ["refs/internal"]
git.fsck = { "old/app" = { missingSpaceBeforeDate = "ignore" } }
git.signing_key_file = "/srv/secrets/signing-key"
git.signing_email = "git@example.com"
git.other_signing_key_files = ["/srv/secrets/former.pub"]
imports.ca_file = "/srv/tls/sources.pem"
callbacks.ca_file = "/srv/tls/forge.pem"
raft.catch_up_bytes_max = 3000000000
limits.worker_memory_bytes_max = 4000000000
log.level = "debug"
log.format = "json"
backup.url = "s3://bucket/git?region=eu-west-1"
backup.key_file = "/srv/secrets/backup.key"
tier.url = "s3://bucket/tier?region=eu-west-1"
tier.key_file = "/srv/secrets/tier.key"
tier.free_bytes_min = 1000000000
tier.backlog_bytes_max = 2000000000
"""
LISTENERS = ("http", "grpc", "metrics")
OWN_CERTIFICATE = """
{0}.tls.certificate_file = "/srv/tls/{0}.pem"
{0}.tls.key_file = "/srv/tls/{0}.key"
{0}.tls.client_ca_file = "/srv/tls/clients.pem"
{0}.tls.ca_file = "/srv/tls/{0}-ca.pem"
"""


def keys(
    schema: dict[str, Any], part: dict[str, Any], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Every key of the configuration with its own schema."""
    for name, inner in part["properties"].items():
        references = [one["$ref"] for one in (inner, *inner.get("anyOf", ())) if "$ref" in one]
        if references:
            section = schema["$defs"][references[0].rpartition("/")[2]]
            yield from keys(schema, section, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", inner


def is_documented(key: str, manual: str) -> bool:
    """Returns whether the reference has a row for the key, in its section or for experts."""
    section, _, name = key.rpartition(".")
    own_table = manual.partition(f"## [{section}]")[2].partition("\n## ")[0]
    return f"| `{key}` |" in manual or f"| `{name}` |" in own_table


def other_than_default(schema: dict[str, Any]) -> Any:
    """A number close to it, so that it fits to the others as the default does."""
    default = schema["default"]
    if schema["type"] == "boolean":
        return not default
    if schema["type"] == "number":
        return default * 1.01
    is_highest = default == schema.get("maximum")
    return default - 1 if is_highest else default + 1


def set_keys(text: str) -> set[str]:
    """What a file sets, as `section.key`."""

    def flat(table: dict[str, Any], prefix: str) -> Iterator[str]:
        for name, value in table.items():
            yield f"{prefix}{name}"
            if isinstance(value, dict):
                yield from flat(value, f"{prefix}{name}.")

    return set(flat(tomllib.loads(text), ""))


@pytest.fixture
def files(released: Program, tmp_path: Path) -> list[Path]:
    """Those that the release writes, and one with all that they leave out."""
    written = []
    for name, options in WAYS.items():
        folder = tmp_path / name
        released.run("-m", "quorepo", "init", str(folder), *options, "--name", "n1")
        written.append(folder / "quorepo.toml")
    # Names are for a certificate of the cluster's CA, which the last file has none of.
    text = written[0].read_text()
    for name in LISTENERS:
        text = text.replace(f"[{name}.tls]", f'[{name}.tls]\nnames = ["{name}.example"]')
    written[0].write_text(text)
    schema = json.loads(released.run("-m", "quorepo", "config", "schema").stdout)
    manual = (released.tree / "docs/configuration.md").read_text()
    known = {key: part for key, part in keys(schema, schema) if is_documented(key, manual)}
    assert len(known) > 180
    if "cluster.kubernetes_record" in known:  # only for nodes that found a cluster together
        text = written[1].read_text()
        written[1].write_text(text.replace("[cluster]", '[cluster]\nkubernetes_record = "git"'))
    texts = TEXTS + "".join(OWN_CERTIFICATE.format(name) for name in LISTENERS)
    lines = [line for line in texts.splitlines() if line.partition(" = ")[0] in known]
    text = "\n".join([*lines, ""])
    elsewhere = set().union(*(set_keys(path.read_text()) for path in written))
    for key in known.keys() - set_keys(text):
        if key not in elsewhere:
            text += f"{key} = {json.dumps(other_than_default(known[key]))}\n"
    every_key = tmp_path / "every-key.toml"
    every_key.write_text(text)
    return [*written, every_key]


def settings(program: Program, file: Path) -> dict[str, Any]:
    """What the file sets, as this program understands it."""
    told = program.run("-m", "quorepo", "config", "show", "--config", str(file), "-o", "json")
    return {
        setting["key"]: setting["value"]
        for setting in json.loads(told.stdout)["settings"]
        if setting["origin"] == "file"
    }


@only_the_last_release
def test_config_file_of_a_release_gives_the_same_settings_today(
    released: Program, files: list[Path]
) -> None:
    for file in files:
        meant = settings(released, file)
        assert len(meant) > 8
        assert meant.items() <= settings(OURS, file).items()
