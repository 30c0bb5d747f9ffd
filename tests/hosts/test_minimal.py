"""A default install works on a minimal Debian: without CA certificates, a compiler or extras.

The machine is a chroot with its own network and processes, so the README's lines run as they stand.
"""

import json
import os
import re
import shutil
import subprocess

import pytest
from support import node_logs
from support.suites import ROOT

from hosts.disks import CACHE, PIP_CONF, copy_checkout, run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        os.geteuid() != 0 or not (CACHE / "minimal.done").exists(),
        reason="needs root and `tests/hosts/install.sh --minimal`",
    ),
]

BOOT = """
    ip link set lo up
    mount --bind "$1" "$1"
    mount -t proc proc "$1/proc"
    exec chroot "$1" runuser -u ada -- env -i -C /home/ada HOME=/home/ada PATH="$2" bash -ex /steps
"""
START = """
    test -z "$(type -P cc gcc clang rustc)"
    python3 -c 'import ssl; assert ssl.get_default_verify_paths()[:2] == (None, None)'
    test ! -e /etc/ssl/certs/ca-certificates.crt

    make demo </dev/null &
    until test -e demo-data/demo.json; do kill -0 $!; sleep 1; done
"""
# Both sides change one file, and the commit's page compares its lines.
MERGE_AND_PAGE = """
    export QUOREPO_AUTHOR='Me <me@example.com>'
    seq -f 'line %g' 9 | quorepo file put hello README.md -
    git -C hello-again pull
    sed -i s/1/one/ hello-again/README.md
    git -C hello-again -c user.name=Me -c user.email=me@example.com commit -am topic
    git -C hello-again push origin HEAD:topic
    seq -f 'line %g' 9 | sed s/9/nine/ | quorepo file put hello README.md -
    quorepo merge hello main --from topic
    git -C hello-again pull

    commit=$(git -C hello-again rev-parse origin/topic)
    python -c '
import sys, urllib.request as http
asked = http.Request(sys.argv[1], headers={"Authorization": "Bearer " + sys.argv[2]})
sys.stdout.buffer.write(http.urlopen(asked).read())
    ' "http://127.0.0.1:7430/hello.git/commit/$commit" "$TOKEN" >page

    quorepo doctor --config demo-data/config/n2.toml -o json >doctor.json || test $? = 6
"""


def readme_steps():
    """Returns the commands of the README's section "Try it"."""
    section = (ROOT / "README.md").read_text().partition("## Try it\n")[2].partition("\n## ")[0]
    steps = re.findall(r"(?m)^\$ (.*\n)", section)
    assert any(" push " in step for step in steps)
    return "".join(steps)


@pytest.fixture
def home(tmp_path):
    """The home of a user on a new machine. It is the checkout."""
    root = tmp_path / "root"
    root.mkdir()
    run("tar", "--numeric-owner", "-C", root, "-xf", CACHE / "minimal.tar")
    (root / "etc/pip.conf").write_text(PIP_CONF)
    copy_checkout(root / "home/ada")
    run("chroot", root, "sh", "-ec", "useradd ada; chown -R ada: /home/ada")

    yield root / "home/ada"
    for log in root.glob("home/ada/demo-data/logs/*.log"):
        node_logs.search(log, log.read_text())
    shutil.rmtree(root / "opt")  # pytest keeps the folder of a failed test


@pytest.mark.parametrize("python", ["3.14", "3.15"])
def test_the_readmes_demo_takes_a_push_and_a_merge_and_shows_a_page(home, python):
    root = home.parents[1]
    (root / "steps").write_text(START + readme_steps() + MERGE_AND_PAGE)
    apart = ("unshare", "--net", "--mount", "--pid", "--kill-child")
    path = f"/opt/python{python}/bin:/usr/bin"
    subprocess.run([*apart, "sh", "-ec", BOOT, "sh", root, path], check=True, umask=0o22)

    assert (home / f".venv/lib/python{python}").is_dir()
    merged = (home / "hello-again/README.md").read_text()
    assert merged.split()[1::2] == ["one", *"2345678", "nine"]
    assert "<mark>one</mark>" in (home / "page").read_text()

    findings = json.loads((home / "doctor.json").read_text())["findings"]
    libraries = [one for one in findings if one["number"] == 15]
    assert "error" not in {one["severity"] for one in libraries}
    absent = re.findall(r"because (\S+) cannot be loaded", str(libraries))
    assert absent == (["sha1dc"] if python == "3.14" else ["cmarkgfm", "sha1dc"])
