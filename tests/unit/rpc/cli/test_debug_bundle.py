"""`quorepo cluster debug-bundle`: what is in it, and that no secret is."""

import contextlib
import http.server
import json
import re
import ssl
import stat
import tarfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cli import TOKEN, Run, Stub
from support.peer_certificates import authority, now

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.cli import status
from quorepo.rpc.cli.cluster import debug_bundle
from quorepo.rpc.cli.cluster.debug_bundle import Scrubber
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.common.tokens import new_token

KEY = (
    "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMGByqGSM49\nsecretsecretsecret\n"
    "-----END PRIVATE KEY-----"
)
SECRETS = [
    "quorepo-join-1:AbCdEf0123456789",
    "MIGHAgEAMBMGByqGSM49",
    "pass-word-of-somebody",
    TOKEN,
]


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("authorization: Bearer abcdefgh12345678", "authorization: Bearer [removed]"),
        ("Basic YWRtaW46c2VjcmV0", "Basic [removed]"),
        ("git clone https://admin:pass-word@h:7420/a", "git clone https://[removed]@h:7420/a"),
        ("token=quorepo-join-1:AbCd.Ef_-9 next", "token=[removed] next"),
        (f"a {KEY} b", "a [removed] b"),
        (KEY[:60], "[removed]"),  # cut off by the end of a log
        ("user admin-secret-1 came", "user [removed] came"),
        ("the cluster 31b0e3c8-60b7 on n1", "the cluster 31b0e3c8-60b7 on n1"),
    ],
)
def test_scrubber_removes_text_that_looks_like_a_secret(text: str, left: str) -> None:
    assert Scrubber(["admin-secret-1", "short", ""]).clean(text) == left


def test_tokens_and_bundle_urls_are_removed_and_metrics_stay() -> None:
    text = f"{new_token()} eyJhbGci.eyJpc3Mi.c2-_ln ?signature={'a1' * 32} quorepo_access_ended"
    assert Scrubber().clean(text) == "[removed] [removed] ?signature=[removed] quorepo_access_ended"


@pytest.fixture
def node(run: Run, tmp_path: Path) -> Path:
    """A node's folder as `quorepo init` makes it, with a key."""
    folder = tmp_path / "node"
    joins = [word for n in (1, 2, 3) for word in ("--join", f"n{n}:7423")]
    assert run("init", str(folder), "--bootstrap-expect", "3", *joins).exit_code == 0
    (folder / "tls").mkdir(exist_ok=True)
    (folder / "tls" / "node.key").write_text(KEY)
    return folder / "quorepo.toml"


def secrets_of(node: Path) -> list[str]:
    """What must not leave the machine."""
    folder = node.parent / "secrets"
    words = [path.read_text() for path in folder.iterdir()]
    quoted = [found for text in words for found in re.findall(r'"([^"]{8,})"', text)]
    return [*quoted, *(line for text in words for line in text.splitlines() if line), *SECRETS]


def contents(path: Path) -> dict[str, str]:
    with tarfile.open(path) as archive:
        found = {}
        for member in archive.getmembers():
            file = archive.extractfile(member)
            assert file is not None
            found[member.name.removeprefix("quorepo-debug/")] = file.read().decode()
    return found


def test_bundle_has_config_status_and_logs_but_no_secret(
    run: Run, node: Path, tmp_path: Path
) -> None:
    log = tmp_path / "node.log"
    admin, bootstrap = (
        (node.parent / "secrets" / name).read_text() for name in ("admin-token", "bootstrap-secret")
    )
    log.write_text(
        f"msg=a authorization='Bearer {TOKEN}'\nurl=http://admin:pass-word-of-somebody@h/a\n"
        f"token=quorepo-join-1:AbCdEf0123456789\n{KEY}\n{admin}\n{bootstrap}\nmsg=last\n"
    )
    path = tmp_path / "out.tar.gz"
    result = run(
        "cluster", "debug-bundle", "--file", str(path), "--config", str(node), "--log", str(log),
        "-o", "json",
    )  # fmt: skip
    assert result.exit_code == 0, result.output
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    found = contents(path)
    assert {
        "config.json", "doctor.json", "health.json", "logs/1-node.log", "manifest.json",
        "status.json", "versions.json",
    } <= found.keys()  # fmt: skip
    assert "msg=last" in found["logs/1-node.log"]
    assert json.loads(found["status.json"])["cluster_id"] == "c1"
    assert "bootstrap_expect" in found["config.json"]
    everything = "\n".join(found.values()) + result.output
    assert [secret for secret in secrets_of(node) if secret in everything] == []
    assert "PRIVATE KEY" not in everything
    assert set(json.loads(result.stdout)["contents"]) == found.keys()


def test_bundle_is_written_without_status_if_the_cluster_is_unreachable(
    run: Run, node: Path, tmp_path: Path
) -> None:
    path = tmp_path / "out.tar.gz"
    result = run(
        "cluster", "debug-bundle", "--file", str(path), "--config", str(node),
        "--endpoint", "127.0.0.1:1", "--timeout", "0.3",
    )  # fmt: skip
    assert result.exit_code == 0
    assert "without status.json: no node answers at 127.0.0.1:1" in result.stderr
    found = contents(path)
    assert "config.json" in found
    assert "status.json" in json.loads(found["manifest.json"])["missing"]


def test_existing_bundle_file_is_not_overwritten(run: Run, stub: Stub, tmp_path: Path) -> None:
    path = tmp_path / "out.tar.gz"
    path.write_text("mine")
    result = run("cluster", "debug-bundle", "--file", str(path))
    assert result.exit_code == 2
    assert "nothing was written" in result.stderr
    assert path.read_text() == "mine"
    assert stub.requests == []


class Metrics(http.server.BaseHTTPRequestHandler):
    """Keeps what it was asked with; /elsewhere leads to /metrics."""

    asked: list[tuple[str, str | None]]

    def do_GET(self) -> None:
        self.asked.append((self.path, self.headers["Authorization"]))
        self.send_response(302 if self.path == "/elsewhere" else 200)
        self.send_header("Location", "/metrics")
        self.end_headers()
        self.wfile.write(b"quorepo_core_up 1\n")

    def log_message(self, *_: Any) -> None:
        """Says nothing."""


@contextlib.contextmanager
def metrics_server(tls: ssl.SSLContext | None = None) -> Iterator[tuple[str, list[Any]]]:
    """HOST:PORT on loopback, and (path, Authorization) of each request."""
    asked: list[Any] = []
    handler = type("Handler", (Metrics,), {"asked": asked})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}", asked
        server.shutdown()


Bundle = Callable[..., dict[str, str]]


@pytest.fixture
def bundle(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bundle:
    """Makes one of a cluster where a node has these values in its status."""
    real = status.status_document

    def make(name: str, *options: str, **values: object) -> dict[str, str]:
        def changed(answer: Any) -> dict[str, Any]:
            document = real(answer)
            for node in document["nodes"]:
                if node["name"] == name:
                    node.update(values, reachable=True)
            return document

        monkeypatch.setattr(status, "status_document", changed)
        path = tmp_path / "out.tar.gz"
        result = run("cluster", "debug-bundle", "--file", str(path), *options)
        assert result.exit_code == 0, result.output
        return contents(path)

    return make


def test_metrics_over_plain_http_are_fetched_without_the_token(bundle: Bundle) -> None:
    with metrics_server() as (address, asked):
        found = bundle("n1", metrics=f"http://{address}/metrics")  # n1 answers, on loopback
    assert "quorepo_core_up 1" in found["metrics/n1.txt"]
    assert asked == [("/metrics", None)]


def test_loopback_metrics_url_of_a_remote_node_is_not_fetched(bundle: Bundle) -> None:
    with metrics_server() as (address, asked):
        found = bundle("n2", metrics=f"http://{address}/metrics", peer="192.0.2.7:7423")
    assert asked == []
    assert "machine" in json.loads(found["manifest.json"])["missing"]["metrics/n2.txt"]


def test_invalid_metrics_url_is_listed_as_missing_in_the_manifest(
    bundle: Bundle, stub: Stub
) -> None:
    found = bundle("n1", metrics="http://127.0.0.1:x/metrics")
    assert "metrics/n1.txt" in json.loads(found["manifest.json"])["missing"]


def test_metrics_over_tls_send_the_token_and_follow_no_redirect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUOREPO_TOKEN", TOKEN)
    issued = issue_listener_certificate(authority(), ["127.0.0.1"], now())
    for name, content in (
        ("ca.pem", authority().certificate_pem),
        ("web.pem", issued.certificate_pem),
        ("web.key", issued.key_pem),
    ):
        (tmp_path / name).write_bytes(content)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "web.pem", tmp_path / "web.key")
    settings = Settings(("127.0.0.1:1",), None, str(tmp_path / "ca.pem"), "table", 1.0)
    with metrics_server(tls) as (address, asked):
        text = debug_bundle._metrics(settings, f"https://{address}/metrics", same_machine=True)
        assert text == "quorepo_core_up 1\n"
        with pytest.raises(OSError, match="302"):
            debug_bundle._metrics(settings, f"https://{address}/elsewhere", same_machine=True)
    assert asked == [("/metrics", f"Bearer {TOKEN}"), ("/elsewhere", f"Bearer {TOKEN}")]
