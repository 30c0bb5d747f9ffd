"""What every image name stands for: this checkout and its Python, run as deploy/Dockerfile says."""

import json
import re
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[3]
_DOCKERFILE = (_ROOT / "deploy/Dockerfile").read_text()
_LAST = dict(re.findall(r"^([A-Z]+) (.*)$", _DOCKERFILE, re.MULTILINE))

ENTRYPOINT, CMD = json.loads(_LAST["ENTRYPOINT"]), json.loads(_LAST["CMD"])
WORKDIR = _LAST["WORKDIR"]
UID, GID = map(int, _LAST["USER"].split(":"))
ENVIRONMENT = {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "LANG": "C.UTF-8", "HOME": WORKDIR}
FILES = {
    "passwd": f"root:x:0:0::/root:/bin/sh\nquorepo:x:{UID}:{GID}::{WORKDIR}:/bin/sh\n",
    "group": f"root:x:0:\nquorepo:x:{GID}:\n",
    "nsswitch.conf": "hosts: files dns\n",
}
SOURCE = [_ROOT / name for name in ("quorepo", "rpc", "cluster", "storage")]
_SYSTEM = ("/usr", "/bin", "/lib", "/lib64", "/etc/ssl/certs", "/etc/ld.so.cache")
# Each has the same path in a container, below new folders that every user may enter.
MOUNTS = [
    *(
        (p, p, True)
        for p in {*_SYSTEM, sys.prefix, sys.base_prefix, *map(str, SOURCE)}
        if Path(p).exists()
    ),
    *((f"/dev/{name}", f"/dev/{name}", False) for name in ("null", "zero", "random", "urandom")),
]
