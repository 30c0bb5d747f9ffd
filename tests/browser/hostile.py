"""A repository whose names and contents try to run scripts, load from elsewhere or burst pages."""

from pathlib import Path

from support.git import WorkTree
from support.lfs_pointers import pointer

HOSTILE, EMPTY = "team/hostile", f"team/{'empty' * 16}"
SCRIPT = "\"'><img src=x onerror=alert(1)>"
BRANCH = "topic/<svg/onload=alert(2)>\"'#%41&" + "w" * 80
LONG = "W" * 200
LARGE_FILE = b"\0kept in Git LFS"
PICTURE = """<svg xmlns="http://www.w3.org/2000/svg" width="40" height="40" onload="{script}">
<script>{script}</script><image href="{elsewhere}/in-svg.png" width="9" height="9"/>
<circle cx="20" cy="20" r="15" fill="teal"/></svg>"""
PAGE = """<!doctype html><script>{script}</script><img src="{elsewhere}/in-html.png">
<meta http-equiv="refresh" content="0;url={elsewhere}/refresh">"""
README = """# Hostile

<script>{script}</script>
<img src="picture.svg" alt="in HTML" onload="{script}">
<iframe src="{elsewhere}/frame"></iframe>
<link rel="stylesheet" href="{elsewhere}/style.css">
<style>body {{ background: url({elsewhere}/background.png) }}</style>
<meta http-equiv="refresh" content="0;url={elsewhere}/refresh">
<base href="{elsewhere}/">
<form action="{elsewhere}/form"><input name="token" autofocus onfocus="{script}"></form>
<p style="position: fixed; inset: 0" id="main" class="card">covers the page</p>
<video src="{elsewhere}/film.mp4" autoplay></video>

## Links and pictures

[a script](javascript:{script}), [a file](src/main.py), ![own picture](picture.svg),
![foreign picture]({elsewhere}/pixel.png), {long}

- [x] done
- [ ] open

| first | second |
|---|---|
| {long} | `code` |

```python
print("{long}")  # a comment
```

> A quotation[^1]

> [!WARNING]
> ![by day](picture.svg#gh-light-mode-only) ![by night](picture.svg#gh-dark-mode-only)

<picture><source srcset="{elsewhere}/source.png"><img src="picture.svg" alt="chosen"></picture>

[^1]: A footnote
"""
SOURCE = '''"""</pre></td><script>alert(3)</script> \u202e."""

import sys


@decorated
class Greeter:
    def greet(self, times: int = {times}) -> None:  # {long}
        print(f"hello {{sys.argv[0]}}\\n" * times, None)
'''


def hostile_repository(path: Path, elsewhere: str) -> WorkTree:
    """`elsewhere`: the URL of a server that no page may call."""
    words = {"script": "alert(4)", "elsewhere": elsewhere, "long": LONG}
    work = WorkTree(path)
    files: dict[str, str | bytes] = {
        "README.md": README.format(**words),
        "picture.svg": PICTURE.format(**words),
        "page.html": PAGE.format(**words),
        "src/main.py": SOURCE.format(times=1, **words),
        f"{SCRIPT}/{LONG}/a #?%20\n\u202e.txt": SCRIPT,
        "info/refs": "a file\n",
        "binary": bytes(range(256)),
        "empty": "",
        f"{SCRIPT}{LONG}.bin": pointer(LARGE_FILE),
        ".gitattributes": "*.bin filter=lfs -text\n",
    }
    work.commit(f"{SCRIPT}{LONG}\n\n<script>alert(5)</script>\n{LONG}", files)
    work.git("tag", "--annotate", f"--message={SCRIPT}{LONG}", f"v1<b>{LONG[:80]}")
    work.git("mv", "empty", f"empty{SCRIPT}")
    work.commit("Greet twice", {"src/main.py": SOURCE.format(times=2, **words)})
    work.git("commit", "--amend", "--no-edit", f"--author=\"x'&amp; {LONG} <{LONG}@example.com>")
    work.git("switch", "--quiet", "--create", BRANCH)
    work.commit(SCRIPT, {"src/main.py": SOURCE.format(times=3, **words), "binary": b"\0"})
    work.git("switch", "--quiet", "main")
    return work
