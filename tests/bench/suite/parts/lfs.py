"""Uploads and downloads by the real git-lfs, beside Gitea, which syncs nothing."""

import hashlib
import os

from bench.raw_fetch import WrongAnswer
from bench.suite.costs import MIB, Side
from bench.suite.peers import running_gitea

_POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize {}\n"
_JOBS = "upload", "download"


def run(site, recorder):
    small = _Files(site.git, "500 small files", count=500, size=20_000)
    large = _Files(site.git, "2 files of 128 MiB", count=2, size=128 * MIB)
    node = site.node
    with running_gitea(site.workspace, site.tls) as (gitea, process):
        for files in (small, large):
            gitea.api("POST", "user/repos", name=files.repository, private=True)
            theirs = files.there_and_back(gitea.url(files.repository), process.busy_s)

            for protocol, url_of in (("HTTPS", node.url), ("SSH", node.ssh_url)):
                repository = f"{files.repository}-{protocol.lower()}"
                node.client.repositories.create(repository)
                ours = files.there_and_back(url_of(repository), node.process.busy_s)
                node.drop(repository)
                for job in _JOBS:
                    name = f"LFS over {protocol}: {job} {files.name}"
                    recorder.add(name, ours[job], "Gitea, HTTPS", theirs[job])


class _Files:
    """A repository with one commit of random LFS files."""

    def __init__(self, git, name, count, size):
        self.name, self.repository = name, f"lfs-{count}"
        self._git, self._oids = git.init(self.repository), set()
        for _ in range(count):
            content = os.urandom(size)
            oid = hashlib.sha256(content).hexdigest()
            stored = self._git.folder / ".git/lfs/objects" / oid[:2] / oid[2:4] / oid
            stored.parent.mkdir(parents=True, exist_ok=True)
            stored.write_bytes(content)
            (self._git.folder / oid).write_text(_POINTER.format(oid, size))
            self._oids.add(oid)
        self._git("-c", "core.fsync=none", "add", "--all")
        self._git("commit", "-qm", "files")

    def there_and_back(self, url, clock):
        """Returns the ms of each job. git-lfs checks the hash of each downloaded file."""
        git, copy = self._git, self._git.workspace.cleared("copy")
        git("config", "remote.origin.url", url)
        commands = {
            "upload": ("lfs", "push", "--all", "origin", "main"),
            "download": ("-c", f"lfs.storage={copy}", "lfs", "fetch", "origin", "main"),
        }

        costs = {}
        for job, command in commands.items():
            os.sync()  # earlier writes must not fall into this measurement
            costs[job] = Side(job, lambda words: git(*words), clock).measure([command]).ms
        if {file.name for file in copy.glob("objects/*/*/*")} != self._oids:
            raise WrongAnswer("the download is incomplete")
        return costs
