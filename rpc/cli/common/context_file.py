"""Reads and writes the user's contexts, which are named connection settings for clusters.

They are in `$XDG_CONFIG_HOME/quorepo/contexts.json` (mode 0600, written atomically). A context
names files of a token and of a CA; the token itself is never stored.
"""

import dataclasses
import difflib
import json
import os
import re
from pathlib import Path

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.saved_login import is_login

_VERSION = 1
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclasses.dataclass(frozen=True, slots=True)
class Context:
    """The saved connection settings of one cluster. Paths are absolute, or None if not set."""

    name: str
    endpoints: tuple[str, ...]
    token_file: str | None = None
    ca_file: str | None = None

    def login_file(self) -> Path | None:
        """Returns the path of this connection's token file if `quorepo login` created it; else
        None. `quorepo logout` deletes that file's folder.
        """
        path = Path(self.token_file or "")
        is_ours = path.parent.parent.resolve() == logins_path().resolve()
        return path if is_ours and is_login(self.token_file) else None

    def document(self) -> dict[str, object]:
        """Returns these connection settings as a dict, for `contexts.json` and `-o json`."""
        return {
            "endpoints": list(self.endpoints),
            "token_file": self.token_file,
            "ca_file": self.ca_file,
        }


@dataclasses.dataclass(frozen=True, slots=True)
class Contexts:
    """The user's saved cluster connections, by name. `current` is empty when none is chosen."""

    contexts: dict[str, Context]
    current: str = ""

    def current_context(self) -> Context | None:
        """Returns the saved cluster connection that commands use by default, or None."""
        return self.contexts.get(self.current)

    def get(self, name: str) -> Context:
        """Returns the saved cluster connection called `name`.

        Raises Failure, with the closest name, if there is none.
        """
        if name not in self.contexts:
            nearest = difflib.get_close_matches(name, self.contexts, n=1)
            hint = f"; did you mean {nearest[0]!r}?" if nearest else ""
            raise Failure(
                f"no context {name!r}, nothing was tried{hint}",
                next_step="quorepo context list"
                if self.contexts
                else f"quorepo context add {name} --endpoint HOST:PORT --token-file FILE",
                exit_code=EXIT_USAGE,
            )
        return self.contexts[name]

    def with_context(self, context: Context, *, use: bool) -> Contexts:
        """Returns a copy with a saved cluster connection added or replaced; `use` selects it.

        The first context becomes current.
        """
        if not _NAME.fullmatch(context.name):
            raise Failure(
                f"{context.name!r} is not a valid context name: 1 to 64 letters, digits and . _ -, "
                "a letter or digit first",
                unchanged=True,
                exit_code=EXIT_USAGE,
            )
        chosen = context.name if use or not self.contexts else self.current
        return Contexts({**self.contexts, context.name: context}, chosen)

    def without(self, name: str) -> Contexts:
        """Returns a copy without the saved cluster connection called `name`.

        If that was the current context, none is current.
        """
        rest = {key: value for key, value in self.contexts.items() if key != self.get(name).name}
        return Contexts(rest, "" if self.current == name else self.current)

    def save(self) -> None:
        """Writes the saved cluster connections to `contexts.json`.

        Raises Failure if it can't be written.
        """
        from quorepo.storage.disk.layout import write_durably

        path = contexts_path()
        content = {
            "version": _VERSION,
            "current": self.current,
            "contexts": {name: entry.document() for name, entry in sorted(self.contexts.items())},
        }
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_durably(path, (json.dumps(content, indent=2) + "\n").encode(), 0o600)
        except OSError as error:
            raise Failure(
                f"cannot write {str(path)!r}: {error.strerror}; the contexts were not changed",
                next_step="set XDG_CONFIG_HOME to a writable folder",
            ) from error


def contexts_path() -> Path:
    """Returns the path of `contexts.json`, which need not exist."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    folder = Path(base) if Path(base).is_absolute() else Path.home() / ".config"
    return folder / "quorepo" / "contexts.json"


def logins_path() -> Path:
    """Returns the folder in which `quorepo login` saves credentials, in a subfolder per cluster."""
    return contexts_path().with_name("logins")


def load_contexts() -> Contexts:
    """Reads the user's saved cluster connections from `contexts.json`; none if it is missing.

    Raises:
        Failure: the file can't be read or is not what `save` writes.
    """
    path = contexts_path()
    try:
        content = json.loads(path.read_bytes())
        if content["version"] != _VERSION:
            raise ValueError(f"version {content['version']!r}")
        contexts = {
            name: Context(
                name,
                tuple(str(endpoint) for endpoint in entry["endpoints"]),
                entry["token_file"],
                entry["ca_file"],
            )
            for name, entry in content["contexts"].items()
        }
        return Contexts(contexts, content["current"])
    except FileNotFoundError, NotADirectoryError:
        return Contexts({})
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise Failure(
            f"cannot use the contexts in {str(path)!r} ({error}); nothing was tried",
            next_step=f"mv {path} {path}.damaged, then quorepo context add",
            exit_code=EXIT_USAGE,
        ) from error
