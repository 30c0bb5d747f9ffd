"""Checks of the data directory and its disk. They leave nothing behind and block no other
process."""

import collections
import contextlib
import fcntl
import itertools
import json
import os
import resource
import shlex
import sqlite3
import stat
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster import last_failure
from quorepo.cluster.disk.identity import FORMAT_VERSION
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.wrong_disk import next_step, read_wrong_disk
from quorepo.rpc.cli.doctor.findings import Finding, Machine, Severity
from quorepo.rpc.common.units import size_text
from quorepo.rpc.node.requirements import file_system, machine_problems
from quorepo.rpc.node.stored_identity import refuse_new_host_name
from quorepo.storage.disk import disk_error
from quorepo.storage.disk.disk_space import RECOVERY_PERCENT
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.ownership import node_user, service_account, user_name
from quorepo.storage.disk.presence import exists, is_dir, matching
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import ConfigError, FatalError, QuorepoError

_SYNCS = 20
_SYNC_BYTES = 4096
_SYNC_TIME_MAX_S = 3.0
# Every acknowledged push waits for several syncs on a majority.
_SYNC_WARNING_S, _SYNC_ERROR_S = 0.02, 0.25
_OWNERS_CHECKED_MAX = 200_000  # a few seconds
_FILES_GOOD = 16_384
_FILES_BESIDE_PACKS = 512  # connections, databases, journal


def core_process(data_dir: Path) -> int | None:
    """Returns the id of the process that holds a data directory's lock; None if it is unlocked."""
    try:
        descriptor = os.open(data_dir / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        # Shared, and released immediately: a node that is starting now waits longer than that.
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
        return int(holder) if holder.isdecimal() else 0
    else:
        return None
    finally:
        os.close(descriptor)


def check_data_directory(machine: Machine) -> Iterator[Finding]:
    """Checks that the data directory exists, is private, is this node's, and has a known format."""
    path = machine.config.node.data_dir
    name = machine.config.node.name
    if not is_dir(path):
        parent = _existing(path)
        if os.access(parent, os.W_OK | os.X_OK):
            yield Finding(2, "info", f"{path} does not exist yet; the first start creates it")
        else:
            yield Finding(
                2,
                "error",
                f"{path} does not exist and {parent} is not writable",
                f"mkdir -m 700 {path} and chown it to the user that runs the node",
            )
        return

    status = path.stat()
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        yield Finding(
            2,
            "error",
            f"the file system of {path} is read-only",
            "check dmesg for disk errors; then remount the disk read-write, or replace it",
        )
    elif not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        yield Finding(
            2,
            "error",
            f"this user cannot write to {path} (owner {status.st_uid})",
            "run doctor as the user that runs the node, or chown the directory to it",
        )

    if status.st_mode & 0o077:
        mode = stat.S_IMODE(status.st_mode)
        yield Finding(
            2, "warning", f"{path} is accessible to others (mode {mode:04o})", f"chmod 700 {path}"
        )

    # Owners first: the advice for a file that cannot be read would be to replace the disk.
    problem = (
        _wrong_owner(path)
        or _noted_error(path, machine.config_file)
        or _new_host_name(machine)
        or _identity_problem(path, name)
        or _last_failure(machine)
    )
    if problem is not None:
        yield problem
        return

    state = f"in use by process {machine.core_pid}" if machine.running else "the node is stopped"
    yield Finding(2, "ok", f"{path}: belongs to {name}, {state}")


def _wrong_owner(data_dir: Path) -> Finding | None:
    """Returns an error if the node's user cannot use some files, because they are another's."""
    identity, me = data_dir / "node.json", os.geteuid()
    if not os.access(data_dir, os.R_OK | os.X_OK):
        return None  # already reported
    # Not `node_user` first: a start as root under an older release has taken boots.json.
    uid = me or (exists(identity) and identity.stat().st_uid) or service_account(data_dir)
    if not uid:
        return None  # root can open everything
    wrong = []
    for path in itertools.islice(_top_down(data_dir), _OWNERS_CHECKED_MAX):
        with contextlib.suppress(FileNotFoundError):  # the running node has removed it
            owner = path.lstat().st_uid
            # With fsGroup, a pod may use the files of another user.
            if owner != uid and not (me and os.access(path, os.R_OK | os.W_OK)):
                wrong.append(f"{path} (user {user_name(owner)})")
    if not wrong:
        return None
    folder = shlex.quote(str(data_dir.resolve()))
    more = f" and {len(wrong) - 1} more" if len(wrong) > 1 else ""
    return Finding(
        2,
        "error" if me or node_user(data_dir) else "warning",  # the node may run as root by now
        f"the user {user_name(uid)} does not own {wrong[0]}{more}",
        f"if the node runs as that user: sudo chown -R {uid} {folder}",
    )


def _top_down(root: Path) -> Iterator[Path]:
    """Yields the paths below a folder, breadth first, so that the packs come last."""
    folders = collections.deque([root])
    while folders:
        # The caller has reported a folder that cannot be listed.
        with contextlib.suppress(OSError), os.scandir(folders.popleft()) as entries:
            for entry in entries:
                if entry.name != "lost+found":
                    yield Path(entry)
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(Path(entry))


def _noted_error(path: Path, config: Path) -> Finding | None:
    try:
        note = disk_error.read_disk_error(path)
    except OSError as error:
        return Finding(2, "error", str(error), "check the directory's permissions, and its disk")
    if note is None:
        return None
    what = f"the node cannot start: {disk_error.describe_failure(path, note)}"
    return Finding(2, "error", what, disk_error.next_step(config))


def core_failure(data_dir: Path) -> last_failure.Failure | None:
    """Returns the recorded fatal error of the node's core process; None if there is no record, or
    if it is outdated.
    """
    failure = last_failure.read_failure(data_dir)
    if failure is None:
        return None

    # A recovery, a restore or an older release leaves the record behind. Other checks report what
    # cannot be read here.
    with contextlib.suppress(
        OSError, ValueError, KeyError, QuorepoError, FatalError, sqlite3.Error
    ):
        if json.loads((data_dir / "node.json").read_bytes())["cluster_id"] != failure.cluster_id:
            return None
        with contextlib.closing(StateReader(GroupLayout(data_dir, failure.group))) as state:
            if 0 < failure.index <= state.applied_index():
                return None
    return failure


def _last_failure(machine: Machine) -> Finding | None:
    if (failure := core_failure(machine.config.node.data_dir)) is None:
        return None
    severity: Severity = "warning" if machine.running and not failure.index else "error"
    return Finding(2, severity, f"the core {failure.text}", last_failure.next_step(failure.cause))


def _new_host_name(machine: Machine) -> Finding | None:
    try:
        refuse_new_host_name(machine.config)
    except ConfigError as error:
        return Finding(2, "error", error.message, "see check 7")
    return None


def _identity_problem(path: Path, name: str) -> Finding | None:
    wrong = read_wrong_disk(path)
    if wrong is not None:
        what = f"this disk was refused by {wrong.told_by}: {wrong.detail}"
        return Finding(2, "error", what, next_step(name))
    try:
        content = json.loads((path / "node.json").read_bytes())
        version, owner = int(content["format_version"]), str(content["node"])
    except FileNotFoundError:
        filled = [d for d in ("journal", "groups") if any(matching(path / d, "*"))]
        if not filled:
            return None
        return Finding(
            2,
            "error",
            f"{path} holds {' and '.join(filled)}, but node.json is missing",
            "restore node.json; or, to rejoin as a new replica, "
            f"{advice_to_empty(is_damaged=True)}",
        )
    except (OSError, ValueError, KeyError, TypeError) as error:
        return Finding(
            2,
            "error",
            f"{path / 'node.json'} cannot be used: {error}",
            f"restore it; or, to rejoin as a new replica, {advice_to_empty(is_damaged=True)}",
        )
    if version > FORMAT_VERSION:
        return Finding(
            2,
            "error",
            f"{path} has format {version}, but this release supports only up to {FORMAT_VERSION}",
            "run the newer quorepo",
        )
    if owner != name:
        return Finding(
            2,
            "error",
            f"{path} belongs to node {owner!r}, but the configuration says {name!r}",
            "check the mounts, or correct node.name or node.data_dir",
        )
    return None


def check_machine(machine: Machine) -> Iterator[Finding]:
    """Checks the operating system, SQLite's version and the type of file system."""
    data_dir, good = machine.config.node.data_dir, True
    for found in machine_problems(data_dir, machine.core_pid):
        good = False
        yield Finding(15, "error" if found.prevents else "warning", found.what, found.next_step)
    if good:
        kind = file_system(data_dir) or "unknown file system"
        yield Finding(15, "ok", f"Linux, SQLite {sqlite3.sqlite_version}, {kind}")


def check_sync_latency(machine: Machine) -> Iterator[Finding]:
    """Checks the disk's fsync latency, which every push waits for."""
    folder = _existing(machine.config.node.data_dir)
    try:
        taken = sorted(sync_latencies_s(folder))
    except OSError as error:
        yield Finding(
            3,
            "error",
            f"cannot write and sync in {folder}: {error.strerror}",
            "check that the disk is mounted, writable and not full",
        )
        return
    middle, worst = taken[len(taken) // 2], taken[-1]
    numbers = f"p50 {middle * 1000:.1f} ms, worst {worst * 1000:.1f} ms of {len(taken)} syncs"
    if middle > _SYNC_ERROR_S:
        yield Finding(
            3,
            "error",
            f"{numbers}: elections and pushes will time out",
            "look for a failing or overloaded disk: iostat -x 1, dmesg",
        )
    elif middle > _SYNC_WARNING_S or worst > _SYNC_ERROR_S:
        yield Finding(
            3,
            "warning",
            f"{numbers}: every push waits for a sync",
            "use an SSD with power-loss protection, or move other workloads off this disk",
        )
    else:
        yield Finding(3, "ok", numbers)


def sync_latencies_s(folder: Path) -> list[float]:
    """Returns the latencies, in seconds, of small appends with fdatasync to a file in `folder`."""
    taken: list[float] = []
    with _nameless(folder) as descriptor:
        started = time.monotonic()
        while len(taken) < _SYNCS and time.monotonic() - started < _SYNC_TIME_MAX_S:
            before = time.monotonic()
            os.write(descriptor, b"\0" * _SYNC_BYTES)
            os.fdatasync(descriptor)
            taken.append(time.monotonic() - before)
    return taken


@contextlib.contextmanager
def _nameless(folder: Path) -> Iterator[int]:
    with tempfile.TemporaryFile(prefix=".doctor-", dir=folder) as file:
        yield file.fileno()


def check_free_space(machine: Machine) -> Iterator[Finding]:
    """Checks that the data disk has more free bytes and inodes than the configured reserves."""
    folder = _existing(machine.config.node.data_dir)
    reserve = machine.config.storage.reserve_bytes
    status = os.statvfs(folder)
    free, whole = status.f_bavail * status.f_frsize, status.f_blocks * status.f_frsize
    numbers = f"{size_text(free)} of {size_text(whole)} free, reserve {size_text(reserve)}"
    resumes = f"writes resume automatically at {RECOVERY_PERCENT} % above the reserve"
    step = f"free up space or enlarge the disk of {folder}; {resumes}"
    # A disk that is a cache fills up to the space that the operator chose.
    is_chosen = machine.config.tier.url and machine.config.tier.free_bytes_min is not None
    if free < reserve:
        yield Finding(4, "error", f"{numbers}: this node refuses pushes and leads no group", step)
    elif free < 2 * reserve or (free * 10 < whole and not is_chosen):
        yield Finding(4, "warning", numbers, step)
    else:
        yield Finding(4, "ok", numbers)
    inodes = machine.config.storage.reserve_inodes
    if status.f_files and status.f_favail < inodes:
        yield Finding(
            4,
            "error",
            f"{status.f_favail} of {status.f_files} inodes free, reserve {inodes}: this node "
            "refuses pushes and leads no group",
            f"remove small files from the file system of {folder} (df -i); {resumes}",
        )
    elif status.f_files and status.f_favail * 20 < status.f_files:
        yield Finding(
            4,
            "warning",
            f"{status.f_favail} of {status.f_files} inodes free",
            "each pack needs two files: quorepo repo optimize merges packs",
        )


def check_open_files(machine: Machine) -> Iterator[Finding]:
    """Checks the open-file limit of the running node, or of this shell if the node is stopped."""
    needed = 2 * 5 * machine.config.limits.open_packs_max + _FILES_BESIDE_PACKS
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # a node takes what it may have
    whose = "for this shell (the node is stopped)"
    if machine.core_pid:
        found = _limit_of(machine.core_pid)
        if found is None:
            yield Finding(
                5,
                "skipped",
                f"no permission to inspect process {machine.core_pid}",
                "run doctor as the user that runs the node",
            )
            return
        soft, whose = found, f"for process {machine.core_pid}"
    step = "set LimitNOFILE=65536 in the systemd unit, or ulimit -n 65536 before starting"
    if soft < needed:
        what = f"{soft} {whose}; limits.open_packs_max alone needs {needed}"
        yield Finding(5, "error" if machine.running else "warning", what, step)
    elif soft < _FILES_GOOD:
        yield Finding(5, "warning", f"{soft} {whose}: too low for many clients", step)
    else:
        yield Finding(5, "ok", f"{soft} {whose}")


def _limit_of(process: int) -> int | None:
    try:
        return resource.prlimit(process, resource.RLIMIT_NOFILE)[0]
    except OSError:
        return None


def _existing(path: Path) -> Path:
    """The nearest folder above that exists."""
    while not is_dir(path, on_error=False) and path != path.parent:
        path = path.parent
    return path
