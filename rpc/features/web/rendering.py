"""Loads the templates and the static files from the package."""

import functools
import hashlib
from pathlib import Path
from typing import NamedTuple

import jinja2

from quorepo.rpc.common.labels import with_label
from quorepo.rpc.features.web.text import FILTERS
from quorepo.storage.disk.presence import matching
from quorepo.version import __version__

_FOLDER = Path(__file__).parent


class StaticFile(NamedTuple):
    """A style sheet or an icon. Its name changes with its content, so browsers keep it for ever."""

    name: str
    content_type: str
    content: bytes


@functools.cache
def static_files() -> dict[str, StaticFile]:
    """Returns the icon and the joined style sheets (frame.css first), keyed by extension."""
    folder = _FOLDER / "static"
    sheets = sorted(matching(folder, "*.css"), key=lambda sheet: (sheet.stem != "frame", sheet))
    contents = {
        "css": ("text/css", b"\n".join(sheet.read_bytes() for sheet in sheets)),
        "svg": ("image/svg+xml", (folder / "icon.svg").read_bytes()),
    }
    return {
        kind: StaticFile(f"{hashlib.sha256(content).hexdigest()[:16]}.{kind}", media, content)
        for kind, (media, content) in contents.items()
    }


@functools.cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(_FOLDER / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.filters.update(FILTERS, with_label=with_label)
    environment.globals.update(static=static_files(), version=__version__)
    return environment


def render(template: str, values: dict[str, object]) -> bytes:
    """Renders a template, and returns the page in UTF-8. A large page takes long: call it off the
    event loop.
    """
    return _environment().get_template(template).render(values).encode("utf-8", "backslashreplace")
