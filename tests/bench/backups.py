"""What the backup costs, and how fast it restores: `python -m bench.backups [PART…]`.

Parts: cost, small, large, history, many, old, far. All but `far` archive to the nodes' disk.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support import raw_http
from support.backup.archived_cluster import ArchivedCluster
from support.backup.lost_cluster import NewNode
from support.backup.s3_servers import fake_s3
from support.demo import Demo
from support.git import WorkTree, git, refs_of

import quorepo
from quorepo.cluster.backup.archive.archive import Archive


def archiving(folder, nodes=3):
    return Demo(folder / "on", "--set", f"backup.url={(folder / 'archive').as_uri()}", nodes=nodes)


def size_of(folder, pattern="*"):
    return sum(path.stat().st_size for path in folder.rglob(pattern) if path.is_file())


def timed(call, *arguments, **options):
    started = time.perf_counter()
    call(*arguments, **options)
    return time.perf_counter() - started


def small_push(demo, path, size=4096):
    """A push without git's processes, which would take both cores. Returns its bytes."""
    content = os.urandom(size)
    oid = raw_http.blob_id(content)
    body = raw_http.commands(f"{'0' * 40} {oid} refs/tags/{oid[:12]}")
    body += raw_http.pack(raw_http.blob_entry(content))
    headers = {"Content-Type": raw_http.PUSH_TYPE, "Authorization": f"Bearer {demo.token}"}
    address = urlsplit(demo.nodes["n1"].http).netloc
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.request("POST", f"/{path}/git-receive-pack", body, headers)
        answer = connection.getresponse().read()
    assert b"ok refs/tags/" in answer, answer
    return len(body)


@contextlib.contextmanager
def telling_lag(demo, title):
    """Prints the seconds behind, during the block and until the archive has caught up."""
    seen, ended = [], threading.Event()

    def watch():
        with quorepo.Client([demo.nodes["n1"].grpc], token=demo.token) as client:
            while not ended.wait(0.25):
                seen.append(client.backup.status().behind_s)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
        demo.cli("backup", "now")
    finally:
        ended.set()
        watcher.join()
    print(f"{title}: behind p50 {statistics.median(seen):.1f} s, at most {max(seen):.1f} s")


def cost(folder, _):
    """Two clusters take turns. A turn is longer than a segment, so it pays for its own uploads."""
    with archiving(folder) as on, Demo(folder / "off") as off:
        for demo in (on, off):
            demo.cli("cluster", "transfer-leader", "--to", "n1")
        work, ratios = WorkTree(folder / "work"), []
        for turn in range(12):
            commits = [work.commit("change", {"file": os.urandom(500).hex()}) for _ in range(80)]
            seconds = {}
            for demo in (on, off) if turn % 2 else (off, on):
                url = demo.url("n1", f"bench/{turn}")
                pushes = [timed(work.git, "push", url, f"{c}:refs/heads/main") for c in commits]
                seconds[demo] = sum(pushes[1:])
                on.cli("backup", "now")
            ratios.append(seconds[on] / seconds[off])
    low, middle, high = statistics.quantiles(ratios)
    print(f"git push, backup on to off: {middle:.3f} (quartiles {low:.3f} and {high:.3f})")


def small(folder, _, rate=100, seconds=40):
    with archiving(folder) as demo, concurrent.futures.ThreadPoolExecutor(8) as pool:
        started = time.monotonic()

        def push(number):
            while (early := started + number / rate - time.monotonic()) > 0:
                time.sleep(early)
            return small_push(demo, f"bench/{number % 20}")

        with telling_lag(demo, "small pushes"):
            pushed = sum(pool.map(push, range(rate * seconds)))
            print(f"{rate * seconds / (time.monotonic() - started):.0f} pushes of 4 KiB a second")
        print(f"bytes written per byte pushed: {size_of(folder / 'archive') / pushed:.3f}")
    restore_all(folder)


def large(folder, arguments):
    work, archive = WorkTree(folder / "work"), str(folder / "archive")
    work.git("config", "core.compression", "0")
    work.git("config", "core.bigFileThreshold", "1m")
    if not arguments.repository:
        work.commit("large", {f"{number}.bin": os.urandom(10**7) for number in range(100)})
    with archiving(folder) as demo:
        with telling_lag(demo, "one large push"):
            source, url = arguments.repository or work.path, demo.url("n1", "bench/large")
            push = timed(git, "push", url, "HEAD:refs/heads/main", cwd=source, timeout_s=1800)
        pushed = size_of(demo.nodes["n1"].data_dir, "*.pack")
        print(f"bytes written per byte pushed: {size_of(folder / 'archive') / pushed:.3f}")
        before = timed(git, "clone", "--bare", url, str(folder / "before"), timeout_s=1800)
        options = ["--repository", "bench/large", "--as", "back", "--yes"]
        back = timed(demo.cli, "restore", "--from", archive, *options, timeout_s=1800)
        print(f"restore --as: {back:.1f} s, the push {push:.1f} s")
        demo.cli("repo", "delete", "back", "--yes")
        demo.cli("repo", "purge", "back", "--yes")
        demo.cli("backup", "now")
    with Demo(folder / "rehearsal", "--restore-from", archive, nodes=1) as demo:
        url = demo.url("n1", "bench/large")
        after = timed(git, "clone", "--bare", url, str(folder / "after"), timeout_s=1800)
    print(f"first clone: {after:.1f} s after a whole restore, {before:.1f} s after the push")
    restore_all(folder)


def history(folder, arguments, count=200):
    """A repository's last commits, one push each, thin as git sends them."""
    source, sent = arguments.repository or Path(__file__).parent, 0
    listed = git("rev-list", "--first-parent", "--reverse", f"-{count + 1}", "HEAD", cwd=source)
    commits = listed.stdout.split()
    with archiving(folder, nodes=1) as demo:
        url = demo.url("n1", "bench/history")
        git("push", url, f"{commits[0]}:refs/heads/main", cwd=source, timeout_s=1800)
        demo.cli("backup", "now")
        before = size_of(folder / "archive")
        for old_tip, tip in itertools.pairwise(commits):
            git("push", url, f"{tip}:refs/heads/main", cwd=source)
            demo.cli("backup", "now")  # a segment for each push, as when people push
            pack = ["git", "pack-objects", "-q", "--revs", "--thin", "--stdout"]
            wanted = f"{tip}\n^{old_tip}\n".encode()
            sent += len(subprocess.check_output(pack, input=wanted, cwd=source))
        written = size_of(folder / "archive") - before
    print(f"{len(commits) - 1} pushes sent {sent:,} bytes, wrote {written:,}: {written / sent:.2f}")


def old(folder, _, days=100, pushes_a_day=100):
    """The maintenance of an archive with a base for each day, and a segment for each push."""
    root = folder / "archive"
    archive = Archive.open(root.as_uri(), create=True)
    with contextlib.closing(ArchivedCluster(archive, root, folder / "disk")) as site:
        for _ in range(days):
            for number in range(pushes_a_day):
                site.push(f"bench/{number}", os.urandom(500))
            site.base()
            site.pass_days(1)
        site.delete("bench/7")
    print(f"{days} days: {len(site.files()):,} objects")
    for line in ("list", "verify --all", "purge bench/7 --yes", "expire --keep 30d --yes"):
        command = [sys.executable, "-m", "quorepo", "backup", *line.split(), "--from", root]
        # Without the user's context and token, a purge asks no cluster.
        options = {"env": {"HOME": str(folder)}, "check": True, "capture_output": True}
        print(f"backup {line}: {timed(subprocess.run, command, **options):.1f} s")


def far(folder, _, pushes=2000, answer_s=0.05):
    """A store that answers late, and a segment for each push since the last base."""
    root = folder / "archive"
    archive = Archive.open(root.as_uri(), create=True)
    with contextlib.closing(ArchivedCluster(archive, root, folder / "disk")) as site:
        for number in range(pushes):
            site.push(f"bench/{number % 20}", os.urandom(500))
        site.delete("bench/7")
    for receipt in site.files("receipts/*")[:-1]:  # a busy cluster writes one a minute
        receipt.unlink()
    config = NewNode(folder / "new", root).config
    with pytest.MonkeyPatch.context() as patch, fake_s3(root, patch) as store:
        patch.setenv("HOME", str(folder))  # see `old`
        store.on_request = lambda _method, _path: threading.Event().wait(answer_s)
        purge = "backup purge bench/7 --archive-only --yes"
        for line in (f"restore --config {config} --yes", purge):
            command = [sys.executable, "-m", "quorepo", *line.split(), "--from", store.url]
            seconds = timed(subprocess.run, command, check=True, capture_output=True)
            print(f"{line.partition(' --')[0]}: {seconds:.1f} s")


def many(folder, _, count=5000):
    with archiving(folder, nodes=1) as demo, concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: small_push(demo, f"bench/{number}"), range(count)))
        refs = refs_of(demo.url("n1", "bench/7"))
        demo.cli("backup", "now")
        at = datetime.now(UTC).isoformat()
        demo.cli("repo", "delete", "bench/7", "--yes")
        options = ["--at", at, "--repository", "bench/7", "--as", "back", "--yes"]
        seconds = timed(demo.cli, "restore", "--from", str(folder / "archive"), *options)
        assert refs_of(demo.url("n1", "back")) == refs
    print(f"one repository of {count}: {seconds:.1f} s")
    restore_all(folder)


def restore_all(folder):
    """Restores n1 three times, each time next to a synced copy of the files that came out."""
    config, data = folder / "on/config/n1.toml", folder / "restored"
    restore = [sys.executable, "-m", "quorepo", "restore", "--from", folder / "archive"]
    restore += ["--config", config, "--yes"]
    for turn in range(3):
        target = f"{data}{turn}"
        environment = {**os.environ, "QUOREPO_NODE__DATA_DIR": target}
        environment["QUOREPO_BACKUP__URL"] = f"{target}.archive"
        os.sync()
        ours = timed(subprocess.run, restore, env=environment, check=True, capture_output=True)
        os.sync()
        copy = timed(subprocess.run, ["cp", "-a", target, f"{target}.copy"], check=True)
        copy += timed(os.sync)
        megabytes = size_of(Path(target)) / 1e6
        print(f"restore of {megabytes:.0f} MB: {ours:.1f} s, copy {copy:.1f} s, {ours / copy:.2f}")


def main():
    parts = {part.__name__: part for part in (cost, small, large, history, many, old, far)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(parts))
    parser.add_argument("--repository", type=Path, help="for `large` and `history`")
    arguments = parser.parse_args()
    for name in arguments.parts:
        with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as folder:
            parts[name](Path(folder), arguments)


if __name__ == "__main__":
    main()
