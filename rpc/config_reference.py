"""The reference documentation of the configuration file, made from the model itself.

Owns the form of `docs/configuration.md`; a test compares. `python -m quorepo.rpc.config_reference`
prints it.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from quorepo.rpc.config.node_config import NodeConfig, section_model
from quorepo.rpc.config.shared_keys import SHARED_KEYS

_INTRODUCTION = """\
# The configuration file of a node

Generated from the model in `rpc/config/node_config.py` by `make generate`; do not edit.

One TOML file, `/var/lib/quorepo/quorepo.toml` unless `--config FILE` or `QUOREPO_CONFIG` says
otherwise. Relative paths are relative to the file.
Unknown sections and keys are refused, with the nearest known name. The parts are checked against
each other before anything starts; a mistake stops the node with exit code 78.

A key with `_s` in its name is a number of seconds, and a key with `bytes` a number of bytes. Both
also take a string with a [unit](cli.md#rules-for-every-command), such as `"14d"` or `"10GiB"`; the
schema for editors knows only the numbers.

Files with secrets have mode 0600, or 0440 where root owns them, as Kubernetes (`defaultMode: 0440`
with `fsGroup`) and systemd (`LoadCredential`) hand them out.

The configuration, and the files of users, keys and `cluster.tls`, are UTF-8, or UTF-16 with a byte
order mark.

A running node checks the file every five seconds and reloads `[git.fsck]` from it, for the pushes
that follow. Other changes take effect at the next start; until then `quorepo status` and
`quorepo cluster health` name them. If the file is invalid, the node keeps its settings, logs
the problem and raises the alert `QuorepoConfigurationWrong`.

An environment variable overrides the file: `QUOREPO_STORAGE__RESERVE_BYTES=0` is `reserve_bytes` of
`[storage]`, `QUOREPO_CLUSTER__TLS__CA_FILE=/etc/quorepo/ca.pem` is `ca_file` of `[cluster.tls]`.
Lists and tables are written as in TOML. An unknown variable of this form is refused like a key.
[`QUOREPO_HOLD_LEVEL=1`](upgrading.md#upgrade) lets you roll back an upgrade. It has no key,
because the previous release would refuse one.

`quorepo config show` prints every value with its origin, `quorepo config validate` checks
the file and starts nothing, `quorepo config schema` prints a JSON schema for editors.

A key marked **Must agree** needs the same value
[on all nodes](operations.md#settings-that-must-agree).

The sections below list the keys that people usually set. The others are in the table
[for experts](#for-experts).
"""

_FOR_EXPERTS = """\
## For experts

The defaults of these keys suit most clusters. Change a limit when an error names it.
`raft.trailing_entries` is the key `trailing_entries` of the section `[raft]`.
"""

# By section. A key that is not named here is in the table for experts.
_USUAL = {
    "node": "name data_dir",
    "cluster": "bootstrap bootstrap_expect bootstrap_secret_file join join_token_file "
    "kubernetes_record rejoin_empty preferred_leaders",
    "cluster.tls": "ca_file certificate_file key_file ca_key_file",
    "listen": "http grpc metrics peer raft ssh lfs_over_ssh",
    "advertise": "host http_url public_url",
    "auth": "tokens_file",
    "http.tls": "certificate_file key_file names",
    "grpc.tls": "certificate_file key_file",
    "metrics.tls": "certificate_file key_file",
    "git": "hidden_refs serve_without_majority fsck",
    "push": "create_on_push",
    "imports": "allow_private",
    "callbacks": "allow_private",
    "limits": "push_bytes_max object_bytes_max refs_per_push_max",
    "workers": "count queue_max fronts",
    "storage": "reserve_bytes undelete_retention_s prune_grace_s",
    "log": "level format",
}


def reference() -> str:
    """Returns the reference of all configuration keys as Markdown."""
    parts = [_INTRODUCTION]
    others: list[str] = []
    for name, model in _sections(NodeConfig):
        summary = " ".join((model.__doc__ or "").strip().split("\n\n")[0].split())
        keys = {
            key: field
            for key, field in model.model_fields.items()
            if section_model(field.annotation) is None
        }
        usual = [_row(key, keys.pop(key), f"{name}.") for key in _USUAL.get(name, "").split()]
        if usual:
            parts += [f"## [{name}]\n\n{summary}\n", _table(usual)]
        elif keys:
            others.append(f"| **[{name}]** | | | {summary} |")
        others += [_row(f"{name}.{key}", field) for key, field in keys.items()]
    return "\n".join([*parts, _FOR_EXPERTS, _table(others)])


def _sections(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, type[BaseModel]]]:
    for key, field in model.model_fields.items():
        section = section_model(field.annotation)
        if section is not None:
            yield prefix + key, section
            yield from _sections(section, f"{prefix}{key}.")


def _table(rows: list[str]) -> str:
    return "\n".join(["| key | type | default | meaning |", "|---|---|---|---|", *rows, ""])


def _row(key: str, field: FieldInfo, prefix: str = "") -> str:
    meaning = " ".join((field.description or "").replace("|", "\\|").split())
    if prefix + key in SHARED_KEYS:
        meaning += " **Must agree.**"
    return f"| `{key}` | {_type(field)} | {_default(field)} | {meaning} |"


def _type(field: FieldInfo) -> str:
    annotation: Any = field.annotation
    if getattr(annotation, "__origin__", None) is dict:
        return "table of strings"
    if getattr(annotation, "__origin__", None) in (list, tuple):
        return "list of strings"
    if get_origin(annotation) is Literal:
        return " or ".join(f"`{value}`" for value in get_args(annotation))
    while not isinstance(annotation, type):  # `Annotated[Path, …] | None` and the like
        annotation = get_args(annotation)[0]
    words = {bool: "boolean", int: "integer", float: "number", str: "string", Path: "path"}
    return words.get(annotation, annotation.__name__)


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.default
    if value is PydanticUndefined or value in (None, "", ()):
        return "–"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


if __name__ == "__main__":
    print(reference(), end="")  # noqa: T201
