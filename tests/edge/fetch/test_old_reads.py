"""Without a majority git clients get what a node has, if its operator wants that; and are told."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.git import git, refs_of
from support.raw_http import request
from support.ssh import needs_openssh, running_ssh, with_key
from support.waiting import eventually

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.units import age_text
from quorepo.storage.git.protocol.pktline import FLUSH, encode

WARNING = "remote: warning: no majority of this cluster answers: what you get may be "


@pytest.fixture(scope="module")
def ssh(tmp_path_factory):
    with running_ssh(tmp_path_factory.mktemp("old"), {"serve_without_majority": True}) as ssh:
        yield ssh


@pytest.fixture(scope="module")
def server(ssh):
    return ssh.server


@pytest.fixture
def lost(server, work, path):
    """A repository, and then no majority."""
    work.commit("first")
    work.git("push", "--quiet", server.url(path), "main")
    server.core.has_leader, server.core.is_fit = False, True
    yield path
    server.core.has_leader, server.core.is_fit = True, False
    refs_of(server.url(path))  # the edge sees that a majority is there


@pytest.mark.parametrize("version", ["0", "2"])
def test_clone_without_a_majority_succeeds_and_warns_of_stale_data(server, lost, tmp_path, version):
    options = ("-c", f"protocol.version={version}", "clone", "--quiet", server.url(lost))
    for target in ("one", "two"):  # the second is sent what was kept of the first
        told = git(*options, str(tmp_path / target)).stderr
        assert WARNING in told
        assert "seconds old" in told
    assert request(server, "GET", f"/{lost}/info/refs?service=git-upload-pack").headers["Age"]


def test_a_fetch_warns_even_if_another_process_listed_the_refs(server, lost, work):
    """An unready node closes each connection, so a clone's requests reach several fronts."""
    server.edge.replica.reads.states.confirmations.fresh_until = 0.0  # it was idle for long
    want = encode(f"want {work.head()}\n".encode())
    body = encode(b"command=fetch\n") + b"0001" + want + encode(b"done\n") + FLUSH
    headers = {"Git-Protocol": "version=2", "Content-Type": "application/x-git-upload-pack-request"}

    answer = request(server, "POST", f"/{lost}/git-upload-pack", body, headers)
    assert (answer.status, b"PACK" in answer.body) == (200, True)
    assert WARNING.removeprefix("remote: ").encode() in answer.body


@needs_openssh
def test_ls_remote_and_clone_over_ssh_warn_of_stale_data(ssh, lost, tmp_path):
    reader = with_key(ssh.keys["read"])
    listed = git("ls-remote", ssh.url(lost), environment=reader)
    assert "refs/heads/main" in listed.stdout
    assert listed.stderr.count(WARNING) == 1
    cloned = git("clone", "--quiet", ssh.url(lost), str(tmp_path / "clone"), environment=reader)
    assert cloned.stderr.count(WARNING) == 1


@needs_openssh
def test_a_superseded_cluster_refuses_even_if_it_may_serve_without_majority(ssh, work, path):
    server = ssh.server
    work.commit("first")
    work.git("push", "--quiet", server.url(path), "main")
    targets = (
        "/",
        f"/{path}.git/",
        f"/{path}.git/raw/main/file",
        "/readyz?service=git-upload-pack",
    )

    server.core.condition = core_pb2.CoreCondition(superseded_by=2)
    try:
        eventually(lambda: request(server, "GET", targets[-1]).status == 503)
        for target in targets:
            answer = request(server, "GET", target)
            assert (answer.status, b"superseded" in answer.body) == (503, True), target
        for url in (server.url(path), ssh.url(path)):
            listed = git("ls-remote", url, environment=with_key(ssh.keys["read"]), check=False)
            assert (listed.returncode, listed.stdout) == (128, "")
            assert "use the new cluster" in listed.stderr
    finally:
        server.core.condition = None
    assert refs_of(server.url(path))


def test_nobody_is_warned_once_a_majority_is_back(server, lost, tmp_path):
    git("clone", "--quiet", server.url(lost), str(tmp_path / "old"))
    server.core.has_leader = True
    assert git("clone", "--quiet", server.url(lost), str(tmp_path / "new")).stderr == ""
    answer = request(server, "GET", f"/{lost}/info/refs?service=git-upload-pack")
    assert "Age" not in answer.headers


def test_read_waiting_on_a_lagging_learner_is_served_stale_once_stale_reads_are_allowed(
    server, lost, monkeypatch
):
    core, status, answers = server.core, server.core.status, iter([False])

    async def fit_at_the_second_question(*arguments, **named):
        found = await status(*arguments, **named)
        found.serves_without_majority = next(answers, True)
        return found

    core.has_leader = True
    monkeypatch.setattr(core, "lag", core_pb2.GroupLag(repository_ids=["*"]))
    monkeypatch.setattr(core, "status", fit_at_the_second_question)
    monkeypatch.setattr("quorepo.rpc.edge.reads.stale_reads._PATIENCE_S", 0.01)
    monkeypatch.setattr(server.edge.replica.stale_reads, "is_learner", True)
    assert request(server, "GET", f"/{lost}/info/refs?service=git-upload-pack").headers["Age"]


def test_voter_in_contact_with_its_leader_serves_no_stale_data(server, lost, monkeypatch):
    async def during_an_election():
        return True

    core, before = server.core, server.core.read_indexes
    core.has_leader = True
    monkeypatch.setattr(core, "lag", core_pb2.GroupLag(repository_ids=["*"], is_copying=True))
    monkeypatch.setattr(server.edge.replica.stale_reads, "_is_fit", during_an_election)
    monkeypatch.setattr("quorepo.rpc.edge.reads.confirmations._COPYING_KNOWN_S", 0)
    with ThreadPoolExecutor() as pool:
        read = pool.submit(request, server, "GET", f"/{lost}/info/refs?service=git-upload-pack")
        eventually(lambda: read.done() or core.read_indexes > before + 20)  # for over 3 s
        core.lag = None
    assert (read.result().status, read.result().headers["Age"]) == (200, None)


def test_pushes_are_refused_without_a_majority(server, lost, work):
    work.commit("second")
    refused = work.git("push", server.url(lost), "main", check=False)
    assert refused.returncode != 0
    assert "no leader could confirm this request" in refused.stderr


def test_unknown_repository_is_not_reported_as_missing_without_a_majority(server, lost):
    """ "does not exist" would have a job make it anew, or a mirror delete it."""
    told = git("ls-remote", server.url(f"{lost}-other"), check=False).stderr
    assert "no majority is there to tell whether it was created since" in told


def test_unknown_commit_is_not_reported_as_missing_without_a_majority(server, lost, work):
    url = server.url(lost)
    told = work.git("fetch", url, "1" * 40, check=False).stderr
    assert "no leader could confirm this request" in told


def test_incomplete_replica_refuses_stale_reads(server, lost):
    server.core.is_fit = False
    told = git("ls-remote", server.url(lost), check=False)
    assert told.returncode != 0
    assert "no leader could confirm this request" in told.stderr


def test_readyz_for_upload_pack_stays_ready_without_a_majority(server, lost, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.edge.health.readiness._KEPT_S", -1.0)

    def ready(query=""):
        return request(server, "GET", f"/readyz{query}", authorized=False)

    assert ready("?service=git-upload-pack").status == 200
    answer = ready()
    assert (answer.status, b"no majority" in answer.body) == (503, True)


@pytest.mark.parametrize(
    ("age_ms", "text"),
    [(0, "1 seconds"), (61_000, "61 seconds"), (120_001, "3 minutes"), (172_800_000, "2 days")],
)
def test_age_in_the_stale_data_warning_is_rounded_up(age_ms, text):
    assert age_text(age_ms) == text
