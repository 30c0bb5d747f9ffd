"""All failpoints at once, for tests that end something at any of them."""

import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

from quorepo.storage import failpoints

_ROOT = Path(__file__).parents[2]
_WRITTEN = re.compile(r'failpoint\(\s*f?"([a-z_.{}]+)"')


def written_failpoints() -> set[str]:
    """The names in the product's code; braces stand for what is known only when it runs."""
    return {
        name
        for folder in ("storage", "cluster", "rpc")
        for path in (_ROOT / folder).rglob("*.py")
        if path.name != "failpoints.py"
        for name in _WRITTEN.findall(path.read_text())
    }


@contextlib.contextmanager
def at_every_failpoint(hit: Callable[[str], None]) -> Iterator[None]:
    """Calls `hit` with the name of each failpoint that is passed meanwhile; it may raise."""
    with (
        mock.patch.object(failpoints, "_hit", hit),
        mock.patch.dict(vars(failpoints)["_enabled"], {"every": None}),
    ):
        yield
