"""Copies of a node's data: the export, a backup, restores, and a node that joins."""

import os

from support.waiting import eventually

from bench.raw_fetch import WrongAnswer
from bench.suite.costs import commands_cpu_s, usage
from bench.suite.floor import FLOOR, floor_ms
from bench.suite.programs import QUOREPO


def run_export(site, recorder):
    site.node.stop()
    target = site.workspace.cleared("export")
    with usage() as ours:
        options = "--config", site.node.layout.config, "--below", "app"
        site.workspace.run(QUOREPO, "node", "export", *options, target)
    _check_refs(site, target / "app.git")
    site.workspace.cleared("export")

    _add_beside_clone(site, recorder, "export", ours)


def run(site, recorder):
    files = list(site.node.layout.data_dir.glob("groups/*/repositories/*/objects/pack/pack-*"))
    local_ms = floor_ms(site, files)
    remote_ms = floor_ms(site, files, local_copies=0, remote_copies=1)

    with recorder.attempt("backup and restores"):
        archive = site.workspace.cleared("archive")
        recorder.add("first backup", _back_up(site.node, archive), FLOOR, local_ms)
        _add_beside_clone(site, recorder, "restore of one repository", _restore_one(site, archive))
        recorder.add("restore of a node", _restore_node(site, archive), FLOOR, local_ms)
    recorder.add("a node joins, both nodes", _join(site), FLOOR, remote_ms)


def _add_beside_clone(site, recorder, name, ours):
    """These copies check each object, so their peer does too."""
    theirs, peer = site.checked_clone, f"{site.git.name} clone --mirror"
    recorder.add(name, ours.ms, peer, theirs.ms)
    recorder.add(f"{name}, peak memory", ours.mib, peer, theirs.mib, "MiB")


def _check_refs(site, url):
    if site.git("ls-remote", "--refs", url) != site.git("ls-remote", "--refs", "."):
        raise WrongAnswer("the copy has other refs than its source")


def _back_up(node, archive):
    """Returns the ms that a start with a first backup costs beyond a start without one."""

    def start_ms(work, **variables):
        node.start(**variables)
        start_s = node.process.cpu_s()
        with usage(node.process.busy_s) as later:
            work()
            node.process.settle()
        return 1000 * start_s + later.ms

    archive.mkdir()
    with_backup_ms = start_ms(
        lambda: node.client.backup.now(), QUOREPO_BACKUP__URL=archive.as_uri()
    )
    return with_backup_ms - start_ms(lambda: None)


def _restore_one(site, archive):
    """Returns the `Usage` of the node and the command together."""
    node = site.node
    with usage(lambda: node.process.busy_s() + commands_cpu_s()) as used:
        node.command(
            "restore", "--from", archive, "--yes", "--repository", "app", "--as", "restored"
        )
    _check_refs(site, node.url("restored"))
    node.drop("restored")
    node.process.settle()
    return used


def _restore_node(site, archive):
    spare = site.node.spares[1]
    with usage() as used:
        site.workspace.run(QUOREPO, "restore", "--from", archive, "--yes", "--config", spare.config)
    if not _has_history(site, spare):
        raise WrongAnswer("the restored node lacks the packs")
    return used.ms


def _join(site):
    node, spare = site.node, site.node.spares[0]
    with node.running_spare(spare) as newcomer:
        newcomer.settle()
        newcomer.idle_share = node.process.idle_share
        with usage(lambda: node.process.busy_s() + newcomer.busy_s()) as used:
            node.client.cluster.add_node(spare.name, spare.peer, keep_learner=True)
            eventually(lambda: _has_history(site, spare), what="the newcomer's packs")
            node.process.settle()
            newcomer.settle()
    return used.ms


def _has_history(site, layout):
    """Whether a node's disk has the packs of `app`, which are at least half as large as git's."""
    ours = layout.data_dir.glob("groups/*/repositories/*/objects/pack/*.pack")
    theirs = site.git.folder.glob("objects/pack/*.pack")
    return 2 * sum(map(os.path.getsize, ours)) > sum(map(os.path.getsize, theirs))
