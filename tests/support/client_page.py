"""The examples of docs/clients.md, run in their order as one program.

A script too, `client_page.py PAGE`, for an interpreter with another quorepo: so it imports nothing
of these tests. The cluster is that of QUOREPO_ENDPOINT and QUOREPO_TOKEN.
"""

import re
import sys
from pathlib import Path
from typing import Any


def run_examples(page: Path) -> None:
    """Runs them in this process; the files that they write go to the working directory."""
    text = page.read_text(encoding="utf-8")
    blocks = re.findall(r"^```python\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    assert len(blocks) >= 6
    names: dict[str, Any] = {}
    for block in blocks:
        exec(compile(block, str(page), "exec"), names)


if __name__ == "__main__":
    run_examples(Path(sys.argv[1]))
