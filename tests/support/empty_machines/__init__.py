"""Machines on which root can install quorepo: each has its own /etc, /opt, /usr/local and /var.

The machines differ from real ones in three ways. The scripts beside this file take the place of
sshd and systemd. pip reaches no registry and finds the dependencies of the tests' environment
installed. All machines share /opt/quorepo, so one installation serves them all, until
`separate_installation`. They also share the backup's folder, /mnt/quorepo-backup.
"""

import contextlib
import importlib.metadata
import os
import shutil
import stat
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

from support.git import WITH_A_HOME
from support.nodes.machines import Machines, can_make_machines
from support.waiting import PATIENCE_S, eventually

CHECKOUT = "/run/shared/checkout"
HOME = "/var/root"
SERVICE_UID = 742  # as in the deployment guide
NODES = ["git1", "git2", "git3"]
_HERE = Path(__file__).parent
_ROOT = _HERE.parents[2]
_PYTHON = Path(sys.executable).resolve()
_LIBRARIES = Path(sysconfig.get_path("purelib"))
_ENVIRONMENT = {
    **WITH_A_HOME,
    "PATH": "/run/shared/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": HOME,
    "PIP_CONFIG_FILE": "/run/shared/pip.conf",
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/run/shared/wheels",
}


def can_make_empty_machines():
    """The nodes do not run as root, so other users must be able to reach the interpreter."""
    return can_make_machines() and all(p.stat().st_mode & stat.S_IXOTH for p in _PYTHON.parents)


@contextlib.contextmanager
def empty_machines(root, names):
    """`Machines` with the host names NAME.example.com, for `run_shell`.

    git.example.com leads to those that are in `NODES`.
    """
    shared = root / "shared"
    with Machines(root, names) as machines, contextlib.ExitStack() as stack:
        stack.enter_context(machines.told_on_failure())
        _fill(shared, machines.addresses)
        for name in names:
            host = f"{name}.example.com"
            boot = [_HERE / "boot", shared, machines.folder(name), _LIBRARIES, host]
            machines.start(name, ["sh", *map(str, boot)])
            process, booted = machines.processes[name], shared / f"{host}.pid"
            eventually(lambda p=process, b=booted: p.poll() is not None or b.exists(), what=host)
            assert process.poll() is None
            log = root / f"{name}.log"  # from now on a failure shows the node's log
            log.unlink()
            log.symlink_to(machines.folder(name) / "log" / "quorepo")
            stack.callback(run_shell, machines, name, "systemctl kill --signal KILL quorepo")
            run_shell(
                machines, name, f"ip address add {public_address(machines, name)}/24 dev eth0"
            )
        point_name_at(machines, [name for name in NODES if name in names])
        yield machines


def public_address(machines, name):
    """Returns a machine's second address, which git.example.com uses.

    gRPC's resolver may merge the names in /etc/hosts that share an address; DNS does not.
    """
    return f"10.99.0.{65 + machines.names.index(name)}"


def point_name_at(machines, targets):
    """Gives git.example.com the addresses of these machines, in this order."""
    lines = "".join(f"{public_address(machines, name)} git.example.com\n" for name in targets)
    write = f"printf '{lines}' | cat /run/shared/hosts - > /etc/hosts.new; mv /etc/hosts{{.new,}}"
    for name in machines.names:
        run_shell(machines, name, write)


def separate_installation(machines, name):
    """Gives a machine its own /opt/quorepo. Hard links suffice, because pip replaces files."""
    own = f"/run/shared/installation-{name}"
    run_shell(machines, name, f"cp -al /run/shared/installation {own}")
    run_shell(machines, name, f"mount --bind {own} /opt/quorepo")


def _fill(shared, addresses):
    """Writes what every machine sees as /run/shared."""
    (shared / "bin").mkdir(parents=True)
    for name in ("ssh", "systemctl"):
        shutil.copy(_HERE / name, shared / "bin")
    (shared / "bin" / "python3").symlink_to(_PYTHON)
    (shared / "pip.conf").write_text("[wheel]\nno-deps = true\n")
    hosts = "".join(f"{address} {name}.example.com\n" for name, address in addresses.items())
    (shared / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")

    (shared / "archive").mkdir()
    os.chown(shared / "archive", SERVICE_UID, -1)
    _pack_setuptools(shared / "wheels")

    ignore = shutil.ignore_patterns("__pycache__")
    for name in ("quorepo", "cluster", "storage", "rpc", "deploy"):
        shutil.copytree(_ROOT / name, shared / "checkout" / name, symlinks=True, ignore=ignore)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, shared / "checkout")

    (shared / "dependencies").mkdir()
    for path in _LIBRARIES.iterdir():
        if "quorepo" not in path.name and path.name.partition("-")[0] != "pip":
            (shared / "dependencies" / path.name).symlink_to(f"/run/libraries/{path.name}")
    installed = Path(sysconfig.get_path("purelib", "venv", {"base": shared / "installation"}))
    installed.mkdir(parents=True)
    (installed / "dependencies.pth").write_text("/run/shared/dependencies\n")


def _pack_setuptools(folder):
    """Makes a wheel of the tests' setuptools, which pip installs for each build."""
    installed = importlib.metadata.distribution("setuptools")
    folder.mkdir()
    with zipfile.ZipFile(folder / f"setuptools-{installed.version}-py3-none-any.whl", "w") as wheel:
        for file in installed.files:
            if file.suffix != ".pyc":
                wheel.write(file.locate(), file)


def shell(machines, name, command, folder=HOME):
    """Returns `subprocess`'s arguments for a command line that root runs on a machine."""
    enter = ["nsenter", "--target", str(machines.processes[name].pid), "--mount", "--net", "--uts"]
    return {
        "args": [*enter, "bash", "-e", "-o", "pipefail", "-c", f"cd {folder}\n{command}"],
        "stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT,
        "text": True, "env": _ENVIRONMENT,
    }  # fmt: skip


def run_shell(machines, name, command, folder=HOME):
    """Runs a command line as root on a machine; returns all that it printed. It must succeed."""
    arguments = shell(machines, name, command, folder)
    done = subprocess.run(**arguments, timeout=2 * PATIENCE_S, check=False)
    assert done.returncode == 0, f"{name}: {command}\nexit code {done.returncode}\n{done.stdout}"
    return done.stdout
