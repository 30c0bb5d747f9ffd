"""`quorepo cluster debug-bundle`: one file, without secrets, for diagnosing a problem remotely.

Every text passes `Scrubber` before it is written.
"""

import functools
import io
import json
import os
import platform
import re
import tarfile
import time
import urllib.parse
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click

from quorepo.rpc.cli.common.archive_kinds import kind_of
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, config_option
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.loopback import is_local_endpoint, is_loopback
from quorepo.rpc.common.tokens import TOKEN_PREFIX
from quorepo.storage.disk.presence import exists, is_file
from quorepo.storage.text_files import UndecodableText, as_utf8

_LOG_BYTES_MAX = 4 * 1024 * 1024  # of the end of each log
_METRICS_TIMEOUT_S = 5.0
_METRICS_BYTES_MAX = 8 * 1024 * 1024
_SECRET_CHARS_MIN = 8  # shorter strings occur in texts by chance
_SECRET_BYTES_MAX = 256 * 1024
_HISTORY = 100
_PROFILE_S = 2.0
_REMOVED = "[removed]"
_PATTERNS = (
    re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.S),
    re.compile(r"quorepo-join-\d+:[A-Za-z0-9+/=_.-]+"),
    re.compile(rf"{TOKEN_PREFIX}(preview_)?[0-9a-f]{{32,}}"),
    re.compile(r"\beyJ[\w-]+\.[\w-]+\.[\w-]+"),  # a signed token
    re.compile(r"(?<=signature=)[0-9a-f]{64}"),  # of a bundle URL
    re.compile(r"(?i)(?<=bearer )[A-Za-z0-9+/=_.~-]{8,}"),
    re.compile(r"(?i)(?<=basic )[A-Za-z0-9+/=]{8,}"),
    re.compile(r"(?<=://)[^\s/@]+:[^\s/@]+(?=@)"),
)


class Scrubber:
    """Removes the given secrets from a text, and anything that looks like a secret."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        known = {secret.strip() for secret in secrets}
        self._known = sorted((s for s in known if len(s) >= _SECRET_CHARS_MIN), key=len)[::-1]

    def clean(self, text: str) -> str:
        """Returns the text without the known secrets and whatever looks like a secret."""
        for secret in self._known:
            text = text.replace(secret, _REMOVED)
        for pattern in _PATTERNS:
            text = pattern.sub(_REMOVED, text)
        return text


@click.command("debug-bundle", cls=ReadCommand)
@click.option(
    "--file",
    "path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Where to write it, mode 0600; must not exist.  [default: quorepo-debug-TIME.tar.gz]",
)
@config_option(required=False)
@click.option(
    "--log",
    "logs",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    multiple=True,
    help="Include the end of this log file; may be repeated.",
)
@common_options
def debug_bundle(
    settings: Settings, path: Path | None, config: str | None, logs: tuple[Path, ...]
) -> None:
    """Writes a .tar.gz for diagnosing a problem; tokens, keys and passwords are left out.

    The file contains status, health, the members and their history, versions, and the metrics and a
    two-second profile of each reachable node. On a node's machine, --config adds the configuration
    and doctor's findings. --log adds the last 4 MiB of a log. manifest.json lists what could not be
    collected. The file reveals repository paths, node names and addresses.

    \b
    Examples:
      quorepo cluster debug-bundle
      journalctl -u quorepo -n 20000 > node.log
      quorepo cluster debug-bundle --config /var/lib/quorepo/quorepo.toml --log node.log
    """
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = path or Path(f"quorepo-debug-{stamp}.tar.gz")
    is_packed = kind_of(path.name, ("tar", "tar.gz")) == "tar.gz"
    if exists(path, on_error=False):
        raise Failure(
            f"{str(path)!r} exists; nothing was written",
            next_step="name another --file",
            exit_code=EXIT_USAGE,
        )
    bundle = _Bundle(Scrubber(_secrets(settings, config)))
    _of_the_cluster(bundle, settings)
    if config is not None:
        bundle.ask("config.json", lambda: _configuration(config))
        bundle.ask("doctor.json", lambda: _doctor(config))
    for number, log in enumerate(logs, start=1):
        bundle.ask(f"logs/{number}-{log.name}", lambda log=log: _end_of(log))  # type: ignore[misc]
    bundle.ask("versions.json", _versions)
    bundle.write(path, is_packed=is_packed)
    document = {"file": str(path), "contents": sorted(bundle.files), "problems": bundle.problems}
    for name, problem in bundle.problems.items():
        note(f"without {name}: {problem}")
    emit_done(document, settings.output, f"wrote {path}: {len(bundle.files)} files, no secrets")


class _Bundle:
    """Collects a debug bundle's files, without secrets, and the reason for each missing file."""

    def __init__(self, scrubber: Scrubber) -> None:
        self._scrubber = scrubber
        self.files: dict[str, str] = {}
        self.problems: dict[str, str] = {}

    def ask(self, name: str, query: Callable[[], Any]) -> Any:
        """Adds an answer and returns it. A failure is reported and stops nothing."""
        from quorepo.storage.errors import QuorepoError

        try:
            answer = query()
        except (Failure, QuorepoError, OSError, ValueError) as error:
            text = error.message if isinstance(error, Failure) else str(error)
            self.problems[name] = self._scrubber.clean(text)
            return None
        text = answer if isinstance(answer, str) else json.dumps(answer, indent=2, default=str)
        self.files[name] = self._scrubber.clean(text)
        return answer

    def write(self, path: Path, *, is_packed: bool) -> None:
        """Writes the bundle as a new tar file, gzipped if `is_packed`. Raises Failure."""
        manifest = {"written": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                    "contents": sorted(self.files), "missing": self.problems}  # fmt: skip
        self.files["manifest.json"] = json.dumps(manifest, indent=2)
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with (
                open(descriptor, "wb") as file,
                tarfile.open(fileobj=file, mode="w:gz" if is_packed else "w") as archive,
            ):
                for name, text in sorted(self.files.items()):
                    data = text.encode()
                    entry = tarfile.TarInfo(f"quorepo-debug/{name}")
                    entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
                    archive.addfile(entry, io.BytesIO(data))
        except OSError as error:
            raise Failure(
                f"cannot write {str(path)!r}: {error}", next_step="name another --file"
            ) from error


def _of_the_cluster(bundle: _Bundle, settings: Settings) -> None:
    from google.protobuf.json_format import MessageToDict

    from quorepo.rpc.cli.status import ask_status, status_document
    from quorepo.rpc.edge.health.assessment import assess
    from quorepo.v1 import cluster_pb2

    def ask(request: Any) -> dict[str, Any]:
        with api_client(settings, one_node=True) as client:
            answer = client.call(request)
        return MessageToDict(answer, preserving_proto_field_name=True)

    def status() -> dict[str, Any]:
        answers.append(ask_status(settings))
        return status_document(answers[0])

    answers: list[Any] = []
    found = bundle.ask("status.json", status)
    if found is None:
        return
    bundle.ask("health.json", lambda: assess(answers[0]).document())
    bundle.ask("nodes.json", lambda: ask(cluster_pb2.ListNodesRequest()))
    history = cluster_pb2.ListMembershipChangesRequest(limit=_HISTORY)
    bundle.ask("history.json", lambda: ask(history))
    bundle.ask("scrub.json", lambda: ask(cluster_pb2.VerifyRequest()))
    asked_here = all(map(is_local_endpoint, settings.endpoints))
    for node in found["nodes"]:
        if node["metrics"] and node["reachable"]:
            local = node["name"] == found["answered_by"] or is_local_endpoint(node["peer"])
            query = functools.partial(
                _metrics, settings, node["metrics"], same_machine=asked_here and local
            )
            bundle.ask(f"metrics/{node['name']}.txt", query)
    _add_profiles(bundle, settings, [node["name"] for node in found["nodes"] if node["reachable"]])


def _add_profiles(bundle: _Bundle, settings: Settings, nodes: list[str]) -> None:
    """Profiles all nodes at the same time, and adds the profiles to the bundle."""

    def profile(node: str) -> str:
        with api_client(settings, one_node=True) as client:
            return json.dumps(client.observation.profile(node, duration_s=_PROFILE_S).speedscope())

    with ThreadPoolExecutor(max(1, len(nodes))) as pool:
        for node, taken in [(node, pool.submit(profile, node)) for node in nodes]:
            bundle.ask(f"profiles/{node}.speedscope.json", taken.result)


def _metrics(settings: Settings, url: str, *, same_machine: bool) -> str:
    """A node's metrics. The token is sent over TLS only; without TLS a node requires no token.

    Args:
        same_machine: the node runs on this machine, so its loopback is ours.
    """
    from quorepo.rpc.common.http_requests import send_request

    parts = urllib.parse.urlsplit(url)
    on_loopback = is_loopback(parts.hostname or "")
    if on_loopback and not same_machine:
        raise ValueError(
            f"{url} is reachable only from the node's own machine: make a bundle there"
        )

    tls, headers = None, {}
    if parts.scheme == "https":
        tls = client_context(ca_pem=settings.ca_pem())
        headers["Authorization"] = f"Bearer {settings.token()}"
    elif parts.scheme != "http" or not on_loopback:
        raise ValueError(f"{url} was skipped because it does not use TLS")

    # No redirect is followed, so the token goes only to the node's own URL.
    status, content = send_request(
        "GET",
        url,
        headers=headers,
        tls=tls,
        timeout_s=_METRICS_TIMEOUT_S,
        bytes_max=_METRICS_BYTES_MAX,
    )
    if status != 200:
        raise OSError(f"{url} answered HTTP {status}")
    return content.decode(errors="replace")


def _configuration(config: str) -> Any:
    from quorepo.rpc.config.node_config import load_with_origins

    return load_with_origins(config)[1]


def _doctor(config: str) -> Any:
    require_linux("the doctor")
    from quorepo.rpc.cli.doctor.run_checks import examine

    return [finding.document() for finding in examine(Path(config).absolute())]


def _end_of(log: Path) -> str:
    with open(log, "rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _LOG_BYTES_MAX))
        return file.read(_LOG_BYTES_MAX).decode(errors="replace")


def _versions() -> dict[str, str]:
    from importlib import metadata

    from quorepo import __version__
    from quorepo.cluster.state.levels import LEVEL

    names = ("dulwich", "pysyncobj", "grpcio", "protobuf", "cryptography", "aiohttp", "pydantic")
    found = {"quorepo": __version__, "level": str(LEVEL), "python": platform.python_version(),
             "system": platform.platform()}  # fmt: skip
    for name in names:
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "not installed"
    return found


def _secrets(settings: Settings, config: str | None) -> Iterable[str]:
    """Yields the secrets to redact that this user can read. Patterns catch the others."""
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.errors import ConfigError

    yield settings.token()
    if config is None:
        return
    try:
        loaded = load_config(config)
    except ConfigError:
        return  # config.json says why
    tls, tokens = loaded.cluster.tls, loaded.auth.tokens_file
    named = [tokens, tls.key_file, tls.ca_key_file]
    named += [path.with_name("admin-token") for path in (tokens, tokens.resolve())]
    named += [loaded.cluster.join_token_file, loaded.cluster.bootstrap_secret_file]
    for path in named:
        if path is not None and is_file(path, on_error=False):
            yield from _words_of(path)


def _words_of(path: Path) -> Iterable[str]:
    """Yields a file's lines and their quoted words, because a users file has one token a line."""
    try:
        text = as_utf8(path.read_bytes()[:_SECRET_BYTES_MAX]).decode(errors="replace")
    except OSError, UndecodableText:
        return  # a file that cannot be read cannot get into the bundle either
    for line in text.splitlines():
        yield line
        yield from re.findall(r'"([^"]+)"', line)
