"""Repeated clones, and pushes, over HTTPS and SSH. The peer is git behind nginx or sshd."""

import os
import urllib.parse

from support.other_clients import ten_commits
from support.ssh import ssh_command

from bench.raw_fetch import fetch_request
from bench.suite import packs
from bench.suite.costs import MIB, Side
from bench.suite.peers import git_behind_sshd

LARGE_CLONE_MIB = 64


def run_clones(site, recorder):
    for protocol in _protocols(site, recorder):
        protocol.clones("app", "source")


def run_pushes(site, recorder):
    work = site.git.init("work")
    work("config", "core.compression", "0")

    def commit(size):
        content = os.urandom(size)
        (work.folder / content[:8].hex()).write_bytes(content)
        work("add", "--all")
        work("commit", "-qm", "more")
        return work.line("rev-parse", "HEAD")

    commits = {"1 KiB": [commit(1024) for _ in range(11)]}
    commits[f"{LARGE_CLONE_MIB // 2} MiB"] = [commit(LARGE_CLONE_MIB * MIB // 2) for _ in range(2)]
    small = site.git.at(ten_commits(site.workspace.cleared("small")).path)
    for protocol in _protocols(site, recorder):
        protocol.pushes(work, commits)
        protocol.small_clones(small)


def _protocols(site, recorder):
    yield _Protocol(site, recorder, "HTTPS", site.node.url, site.nginx)
    with git_behind_sshd(site.git) as sshd:
        yield _Protocol(site, recorder, "SSH", site.node.ssh_url, sshd)


class _Protocol:
    def __init__(self, site, recorder, name, our_url, peer):
        self._site, self._recorder, self._name = site, recorder, name
        self._our_url, self._peer = our_url, peer

    def _row(self, name, urls, inputs, work, *agrees):
        """`work` takes a server's URL and an input."""
        ours = self._site.node.side(lambda one: work(urls[0], one))
        theirs = Side(self._peer.name, lambda one: work(urls[1], one), self._peer.busy_s)
        self._recorder.compare(f"{self._name}: {name}", inputs, ours, theirs, *agrees)

    def _post(self, url, request):
        if self._name == "HTTPS":
            return self._site.post(url, request)

        workspace, parts = self._site.workspace, urllib.parse.urlsplit(url)
        ssh = ssh_command(workspace.ssh_key, "SetEnv=GIT_PROTOCOL=version=2")
        command = f"git-upload-pack '{parts.path}'"
        answer = workspace.run(*ssh, f"ssh://{parts.netloc}", command, stdin=request)
        return answer.partition(b"\n0000")[2]  # after the capabilities

    def _clone(self, url, *options):
        """Clones with git's client, and returns the commit of `main`."""
        copy = self._site.workspace.cleared("copy")
        self._site.git("clone", "-q", "--bare", *options, url, copy)
        return self._site.git.at(copy)("rev-parse", "main")

    def _create(self, kind):
        """Creates an empty repository on both servers, and returns its URLs."""
        name = f"{kind}-{self._name.lower()}"
        self._site.node.client.repositories.create(name, default_branch="main")
        self._site.git.init(f"git/{name}.git", "--bare")
        return self._our_url(name), self._peer.url(name)

    def _repack(self, kind):
        """Gives git's repository bitmaps. Without them, each clone searches for deltas."""
        folder = self._site.workspace.folder / f"git/{kind}-{self._name.lower()}.git"
        self._site.git.at(folder)("repack", "-adbq", "--window=0")

    def clones(self, our_repository, their_repository):
        urls = self._our_url(our_repository), self._peer.url(their_repository)
        requests = [fetch_request(self._site.tips)] * 3
        self._row("repeated clone", urls, requests, self._post, packs.have_as_many_objects)
        self._row("git clone --depth 1", urls, ["--depth=1"] * 4, self._clone)
        self._row("git ls-remote", urls, range(11), lambda url, _: self._site.git("ls-remote", url))

    def pushes(self, work, commits):
        def push(url, oid):
            work("push", "-q", url, f"{oid}:refs/heads/main")

        urls = self._create("pushed")
        for size, oids in commits.items():
            self._row(f"push of {size}", urls, oids, push)

        tip = work.line("rev-parse", "HEAD")
        for url in urls:
            push(url, tip)  # in case the rows above were not wanted
        self._repack("pushed")
        self._row(
            f"clone of {LARGE_CLONE_MIB} MiB", urls, [fetch_request([tip])] * 5,
            self._post, packs.have_as_many_objects,
        )  # fmt: skip

    def small_clones(self, small):
        urls = self._create("small")
        for url in urls:
            small("push", "-q", url, "main")
        self._repack("small")
        self._row("git clone of ten commits", urls, ["--quiet"] * 16, self._clone)
