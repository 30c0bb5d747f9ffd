"""The limits that docs/guarantees.md names are those of the configuration's models."""

import re
from pathlib import Path

from quorepo.rpc.common.units import parse_bytes
from quorepo.rpc.config.sections import WorkersSection
from quorepo.storage.limits import StorageLimits

PAGE = Path(__file__).parents[3] / "docs/guarantees.md"
MODELS = {"limits": StorageLimits, "workers": WorkersSection}


def test_each_documented_limit_equals_its_default_in_the_configuration():
    section = PAGE.read_text(encoding="utf-8").partition("\n## Limits\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([a-z_]+)\.([a-z0-9_]+)` \| ([^|]+) \|", section, re.MULTILINE)
    assert rows
    assert {f"{section}.{name}": getattr(MODELS[section](), name) for section, name, _ in rows} == {
        f"{section}.{name}": parse_bytes(default) for section, name, default in rows
    }
