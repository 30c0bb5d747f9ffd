"""`config validate --files` and a start agree on every file, however it was saved or pasted."""

import codecs
import dataclasses
import datetime
import functools
import json
import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import get_args

import grpc
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519, x25519
from support.edge import free_ports
from support.waiting import eventually

from quorepo.cluster.peer.authority import (
    BootstrapSecret,
    authority_of_secret,
    issue_listener_certificate,
)
from quorepo.cluster.peer.certificates import issue_certificate
from quorepo.cluster.peer.clients import reloading_server_credentials
from quorepo.cluster.peer.join_token import make_join_token, read_join_token
from quorepo.rpc.config.node_config import NodeConfig, load_config, section_model
from quorepo.rpc.edge.access import tls
from quorepo.rpc.edge.access.tls import api_credentials, listener_certificates
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.rpc.edge.ssh.ssh_server import SshServer
from quorepo.rpc.node import enrol, file_checks
from quorepo.rpc.node.file_checks import file_problems, file_warnings
from quorepo.rpc.node.serve import prepare
from quorepo.storage.errors import ConfigError

NOW = datetime.datetime.now(datetime.UTC)
PEM, PLAIN = serialization.Encoding.PEM, serialization.NoEncryption()
PKCS8, OPENSSH = serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.OpenSSH
METRICS = EdgeMetrics()
CA = authority_of_secret(BootstrapSecret(bytes(32), has_ecdsa_host_key=True), NOW)
NODE = issue_certificate(CA, "n1", NOW)
LISTENER = issue_listener_certificate(CA, ["127.0.0.1"], NOW)
SSH_KEY = ed25519.Ed25519PrivateKey.generate()
ENCRYPTED = SSH_KEY.private_bytes(PEM, PKCS8, serialization.BestAvailableEncryption(b"secret"))
PUBLIC = SSH_KEY.public_key().public_bytes(
    serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
)
# A key takes the first sample whose name it ends with.
SAMPLES = {
    "cluster.tls.certificate_file": NODE.certificate_pem,
    "cluster.tls.key_file": NODE.key_pem,
    "tls.certificate_file": LISTENER.certificate_pem,
    "tls.key_file": LISTENER.key_pem,
    "ca_file": CA.certificate_pem,
    "ca_key_file": CA.key_pem,
    "bootstrap_secret_file": b"quorepo-bootstrap-2:" + b"A" * 43 + b"\n",
    "join_token_file": make_join_token(CA, NOW, datetime.timedelta(days=1)).text.encode() + b"\n",
    "tokens_file": b'admin = "a-token-for-tests-only"\n',
    "host_key_files": SSH_KEY.private_bytes(PEM, OPENSSH, PLAIN),
    "signing_key_file": SSH_KEY.private_bytes(PEM, OPENSSH, PLAIN),
    "signing_key_files": PUBLIC + b"\n",
    ".key_file": b"0f" * 32 + b"\n",
}
HARMLESS = {
    "as it is": lambda text: text,
    "byte order mark": lambda text: codecs.BOM_UTF8 + text,
    "CRLF": lambda text: text.replace(b"\n", b"\r\n"),
    "UTF-16": lambda text: text.decode().encode("utf-16"),
    "no last line end": bytes.rstrip,
}
FORMS = HARMLESS | {
    "CR": lambda text: text.replace(b"\n", b"\r"),
    "indented": lambda text: textwrap.indent(text.decode(), "    ").encode(),
    "one line": lambda text: text.replace(b"\n", b" "),
    "escaped": lambda text: json.dumps(text.decode()).encode(),
    "double-spaced": lambda text: text.replace(b"\n", b"\n\n"),
    "no-break spaces": lambda text: text.replace(b"\n", "\N{NO-BREAK SPACE}\n".encode()),
    "in a mail": lambda text: b"Gr\xfc\xdfe:\n\n" + text + b"\nBye\n",
    "twice": lambda text: text + text,
    "a line lost": lambda text: re.sub(rb"\n.*\n", b"\n", text, count=1),
    "empty": lambda text: b"",
    "encrypted key": lambda text: ENCRYPTED,
    "key that cannot sign": lambda text: x25519.X25519PrivateKey.generate().private_bytes(
        PEM, PKCS8, PLAIN
    ),
    "missing": None,
}
COMMON = ["byte order mark", "one line", "UTF-16", "a line lost", "key that cannot sign"]


def file_keys(model=NodeConfig, prefix=""):
    """Yields the keys of the configuration that name files which a node reads."""

    def has_path(annotation):
        return annotation is Path or any(map(has_path, get_args(annotation)))

    for name, field in model.model_fields.items():
        if section := section_model(field.annotation):
            yield from file_keys(section, f"{prefix}{name}.")
        elif has_path(field.annotation) and name not in ("data_dir", "pid_file"):
            yield prefix + name


KEYS = list(file_keys())
SECRET, TOKEN = "cluster.bootstrap_secret_file", "cluster.join_token_file"
CA_FILES = ["cluster.tls.ca_file", "cluster.tls.ca_key_file"]
MEMBER = [key for key in KEYS if key not in (SECRET, TOKEN)]
NEW = [key for key in KEYS if key.startswith(("cluster.tls.", "auth."))]
JOIN = 'cluster.join = ["127.0.0.1:1"]\n'
# For each state of a node: its settings, the keys that it has, and those that are tried.
STATES = {
    "member": ("cluster.bootstrap = true\n", MEMBER, MEMBER),
    "signing member": ("cluster.bootstrap = true\nhttp.tls = {}\n", NEW, CA_FILES),
    "founder": ("cluster.bootstrap = true\n", NEW, CA_FILES),
    "with a secret": (JOIN, [*NEW, SECRET], [SECRET, CA_FILES[0]]),
    "with a token": (JOIN, [*NEW, TOKEN], [TOKEN]),
}


def sample(key):
    return next(content for end, content in SAMPLES.items() if key.endswith(end))


def save(path, content):
    path.write_bytes(content)
    path.chmod(0o600)


@dataclasses.dataclass
class Node:
    """The files of a node. Given a `key`, it has only the optional section of that key."""

    folder: Path
    state: str
    key: str | None

    def __post_init__(self):
        text, self.keys, _ = STATES[self.state]
        sections = ("cluster", "auth", (self.key or "").partition(".")[0])
        self.keys = [key for key in self.keys if key.startswith(sections)]
        for store in ("backup", "tier"):
            if f"{store}.key_file" in self.keys:
                text += f'{store}.url = "{(self.folder / store).as_uri()}"\n'
        text += 'node = {name = "n1", data_dir = "data"}\n'
        has_ssh = self.state == "signing member" or "ssh.host_key_files" in self.keys
        listeners = ["http", "grpc", "metrics", "peer", *["ssh"] * has_ssh]
        for name, port in zip(listeners, free_ports(5), strict=False):
            text += f'listen.{name} = "127.0.0.1:{port}"\n'
        for key in self.keys:
            text += f"{key} = {json.dumps([key] if key.endswith('files') else key)}\n"
        self.path = self.folder / "quorepo.toml"
        self.path.write_text(text)
        self.config = load_config(self.path, {})

    def paste(self, forms):
        """Writes the node's files again, those of some keys in another form."""
        is_new = "member" not in self.state
        for one in self.keys:
            (self.folder / one).unlink(missing_ok=True)
            is_made = one.endswith(("certificate_file", ".key_file")) or (
                one in CA_FILES and self.state != "founder"
            )
            if change := FORMS[forms.get(one, "missing" if is_new and is_made else "as it is")]:
                save(self.folder / one, change(sample(one)))

    def join(self, _path):
        """Stands in for the member that would answer."""
        read_join_token(self.config.cluster.join_token_file, NOW)
        enrol.tls_files(self.config).write(CA, NODE.key_pem, NODE.certificate_pem)


@functools.cache
def connect(server_pems, client_pems, name):
    """Fails unless gRPC, which has a parser of its own, completes a handshake."""
    server = grpc.server(None)
    port = server.add_secure_port("127.0.0.1:0", reloading_server_credentials(lambda: server_pems))
    server.start()
    client = grpc.ssl_channel_credentials(*client_pems)
    options = [("grpc.ssl_target_name_override", name)]
    try:
        with grpc.secure_channel(f"127.0.0.1:{port}", client, options) as channel:
            with pytest.raises(grpc.RpcError) as answer:
                channel.unary_unary("/No/Method")(b"", timeout=30)
            assert answer.value.code() == grpc.StatusCode.UNIMPLEMENTED
    finally:
        server.stop(None).wait()


def start(node, warnings):
    """Does what the processes of a node do with its files, and gives them to the real servers."""
    config = node.config
    pems = prepare(config, node.path).pems
    listeners = listener_certificates(config, METRICS)
    if config.listen.ssh:
        algorithms = offered_algorithms(config.ssh, config.cluster.tls)
        SshServer(*[None] * 5, config.ssh, "", load_ssh_credentials(config)[0], algorithms)
    if node.state == "member":
        connect(pems, pems, "n1.node.quorepo")
    if "grpc" in listeners and "grpc.tls.ca_file" not in warnings:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(tls, "reloading_server_credentials", lambda current: current())
            patch.setattr(grpc, "ssl_channel_credentials", lambda ca, **own: (ca, *own.values()))
            both = listeners["grpc"].grpc_credentials(), api_credentials(config)
        connect(*both, "127.0.0.1")


@pytest.mark.parametrize(
    ("state", "key"), [(state, key) for state, (*_, tried) in STATES.items() for key in tried]
)
@pytest.mark.parametrize("forms", ["common", pytest.param("rare", marks=pytest.mark.slow)])
def test_validation_and_startup_accept_and_refuse_the_same_files(
    tmp_path, monkeypatch, state, key, forms
):
    node = Node(tmp_path, state, key)
    monkeypatch.setattr(enrol, "_join", node.join)
    monkeypatch.setattr(file_checks, "EdgeMetrics", lambda: METRICS)  # they are slow to make
    for form in COMMON if forms == "common" else (one for one in FORMS if one not in COMMON):
        node.paste({key: form})
        if problems := file_problems(node.config):
            assert form not in HARMLESS, problems
            with pytest.raises(ConfigError) as refusal:
                start(node, "")
            assert str(tmp_path / key) in str(refusal.value), form
            assert str(refusal.value) in problems, form
        else:
            start(node, str(list(file_warnings(node.config))))


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_real_node_serves_with_all_files_that_the_validation_accepts(tmp_path, form):
    node, accepted = Node(tmp_path, "member", None), {}
    for key in MEMBER:
        node.paste(accepted | {key: form})
        if not file_problems(node.config):
            accepted[key] = form
    node.paste(accepted)
    log = tmp_path / "log"
    command = [sys.executable, "-m", "quorepo", "serve", "--config", node.path]
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            eventually(
                lambda: process.poll() or "edge is serving" in log.read_text(), timeout_s=120
            )
            assert process.poll() is None, log.read_text()
        finally:
            process.terminate()
    assert "Traceback" not in log.read_text()


def test_non_ecdsa_ca_key_of_a_founding_node_is_reported(tmp_path):
    node = Node(tmp_path, "founder", None)
    node.paste({})
    arguments = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -out {CA_FILES[0]} -keyout"
    subprocess.run(["openssl", *arguments.split(), CA_FILES[1]], cwd=tmp_path, check=True)
    assert str(tmp_path / CA_FILES[1]) in file_problems(node.config)[0]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_configuration_itself_may_have_a_byte_order_mark(tmp_path, encoding):
    node = Node(tmp_path, "founder", None)
    node.path.write_text(node.path.read_text(), encoding)
    assert load_config(node.path, {}) == node.config
    node.path.write_text('ssh.ciphers = "a,b"')
    with pytest.raises(ConfigError, match=r"ssh\.ciphers: must be an array"):
        load_config(node.path, {})


def test_utf16_ca_file_with_an_appended_ascii_certificate_is_reported_as_mixed_encodings(tmp_path):
    node = Node(tmp_path, "member", None)
    node.paste({CA_FILES[0]: "UTF-16"})
    with (tmp_path / CA_FILES[0]).open("ab") as file:
        file.write(CA.certificate_pem)
    assert "mixes two encodings" in file_problems(node.config)[0]
