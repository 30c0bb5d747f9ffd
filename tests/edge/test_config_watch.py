"""A running node takes `[git.fsck]` from its changed configuration file, and tells of the rest."""

import logging

import pytest
from support.edge import edge_config, running_edge
from support.git import git

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.config_watch import ConfigWatch
from quorepo.rpc.edge.health.setting_problems import pending_restarts
from quorepo.v1 import cluster_pb2

STRICT = '[git.fsck]\n"*" = { missingSpaceBeforeDate = "error" }\n'


class Node:
    """An edge that was started with a file, and what it makes of the next content."""

    def __init__(self, folder):
        listen = edge_config(folder / "data").listen
        self.path = folder / "node.toml"
        self.before = f"""
            [node]
            name = "n1"
            data_dir = "data"
            [cluster]
            peers = {{ n1 = "{listen.peer}" }}
            tls = {{ ca_file = "ca.pem", certificate_file = "n1.pem", key_file = "n1.key" }}
            [listen]
            http = "{listen.http}"
            grpc = "{listen.grpc}"
            metrics = "{listen.metrics}"
            peer = "{listen.peer}"
            [auth]
            tokens_file = "tokens.toml"
            [push]
            create_on_push = true
            """
        self.path.write_text(self.before)
        self.config = load_config(self.path)

    def follow(self, server):
        self.server = server
        self.watch = ConfigWatch(
            server.edge.checks.fsck, server.edge.base.metrics, server.edge.config, self.path
        )
        server.edge.health.node_reports.config_watch = self.watch
        self.check()

    def check(self, content=None):
        if content is not None:
            new = self.path.with_suffix(".new")  # another inode: two changes may be of one moment
            new.write_text(content)
            new.rename(self.path)

        async def refresh():
            self.watch.refresh()

        self.server.do(refresh())

    def severity(self):
        return self.server.edge.checks.fsck.policy("team/app").severity("missingSpaceBeforeDate")

    def failed(self):
        registry = self.server.edge.base.metrics.registry
        return registry.get_sample_value("quorepo_config_reloads_total", {"result": "failed"})


@pytest.fixture
def node(tmp_path, caplog):
    caplog.set_level(logging.INFO, "quorepo.rpc.edge.config_watch")
    node = Node(tmp_path)
    with running_edge(node.config) as server:
        node.follow(server)
        yield node


def told(caplog):
    return [(record.levelname, record.fields) for record in caplog.records]


def commit_without_space(work):
    """What some old tools wrote, and what is taken unless the configuration says otherwise."""
    work.commit("first")
    tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    text = (
        f"tree {tree}\nauthor a <a@example.com>1300000000 +0000\n"
        "committer a <a@example.com> 1300000000 +0000\n\nold\n"
    )
    made = git(
        *("hash-object", "-w", "-t", "commit", "--literally", "--stdin"),
        cwd=work.path, stdin=text.encode(),
    )  # fmt: skip
    return made.stdout.strip()


def test_changed_fsck_setting_applies_to_the_next_push(node, work):
    oid = commit_without_space(work)
    url = node.server.url("team/app")
    node.check(node.before + STRICT)
    refused = work.git("push", url, f"{oid}:refs/heads/main", check=False)
    assert "missingSpaceBeforeDate" in refused.stderr
    node.check(node.before)
    work.git("push", "--quiet", url, f"{oid}:refs/heads/main")


def test_setting_that_needs_a_restart_is_logged_and_not_applied(node, caplog):
    node.check(node.before.replace("create_on_push = true", "create_on_push = false") + STRICT)
    assert node.severity() == "error"
    assert node.server.edge.config.push.create_on_push
    node.check()
    [(level, line)] = told(caplog)
    assert level == "INFO"
    assert line == {"taken": "git.fsck", "needs_restart": "push.create_on_push"}


def test_health_names_a_setting_for_as_long_as_it_waits_for_a_restart(node):
    async def pending():
        own = cluster_pb2.NodeStatus(name="n1")
        node.server.edge.health.node_reports.add_reports([own], core_pb2.CoreStatus())
        return list(pending_restarts([own]))

    node.check(node.before + '[git]\nhidden_refs = ["refs/internal"]\n' + STRICT)
    (problem,) = node.server.do(pending())
    assert (problem.kind, problem.severity) == ("restart_pending", "info")
    assert problem.what.endswith("n1: git.hidden_refs")

    node.check(node.before + STRICT)
    assert node.server.do(pending()) == []


@pytest.mark.parametrize(
    "wrong",
    ["[git.fsck", '[git.fsck]\n"*" = { badTree = "ignore" }\n', "[no_such_section]\n"],
)
def test_invalid_config_file_is_logged_once_and_changes_nothing(node, caplog, wrong):
    node.check(node.before + STRICT)
    caplog.clear()
    for _ in range(2):
        node.check(node.before + wrong)
    assert node.severity() == "error", "what was in force stays"
    [(level, line)] = told(caplog)
    assert (level, "node.toml" in line["error"]) == ("ERROR", True)
    node.check()
    assert node.failed() == 3, "the alert lasts as long as the mistake"

    node.check(node.before + STRICT)
    node.check()
    assert node.failed() == 3
    assert len(told(caplog)) == 2, "that it is right again is told too"


def test_environment_variables_override_the_changed_file(node, monkeypatch):
    monkeypatch.setenv("QUOREPO_GIT__FSCK", '{ "*" = { missingSpaceBeforeDate = "warn" } }')
    node.check(node.before + STRICT)
    assert node.severity() == "warn"


def test_comment_only_change_is_not_logged(node, caplog):
    node.check(f"# a comment\n{node.before}")
    assert told(caplog) == []
