"""The `quorepo` command and the Python client. These rows have the client's CPU time."""

import sys
import time

import grpc

from bench.suite.costs import Side
from bench.suite.peers import running_etcd
from bench.suite.programs import QUOREPO
from quorepo.v1 import commit_pb2, commit_pb2_grpc, ref_pb2, ref_pb2_grpc

_RUNS = 6
_CONNECT = """\
import os, grpc
with open(os.environ["QUOREPO_CA_FILE"], "rb") as file:
    credentials = grpc.ssl_channel_credentials(file.read())
channel = grpc.secure_channel(os.environ["QUOREPO_ENDPOINT"], credentials)
login = [("authorization", "Bearer " + os.environ["QUOREPO_TOKEN"])]
"""
_LIST_WITH_GRPCIO = f"""{_CONNECT}
from quorepo.v1 import repository_pb2 as messages, repository_pb2_grpc as api
request = messages.ListRepositoriesRequest()
answer = api.RepositoryServiceStub(channel).ListRepositories(request, metadata=login)
for one in answer.repositories:
    print(one.path)
"""
_REF_WITH_GRPCIO = f"""{_CONNECT}
from quorepo.v1 import ref_pb2 as messages, ref_pb2_grpc as api
request = messages.GetRefRequest(repository="app", name=b"refs/heads/main")
print(api.RefServiceStub(channel).GetRef(request, metadata=login).ref.oid)
"""
_REF_WITH_CLIENT = "import quorepo; print(quorepo.Client().refs.get('app', 'refs/heads/main').oid)"


def run(site, recorder):
    _commands(site, recorder)
    _git_commands(site, recorder)
    _python_calls(site, recorder)


def _side(site, name, *command, **variables):
    return Side(name, lambda _: site.workspace.run(*command, **variables))


def _commands(site, recorder):
    def row(name, ours, peer, theirs, agrees):
        ours = _side(site, "quorepo", *ours, **site.node.variables)
        theirs = _side(site, peer, *theirs, **site.node.variables)
        recorder.compare(name, range(_RUNS), ours, theirs, agrees)

    def prints(text):
        return lambda ours, _: text in ours

    def has_all_names(table, names):
        return names and set(names.split()) <= set(table.split())

    python, repo_list = (sys.executable, "-Pc"), (QUOREPO, "repo", "list")
    row("command: --help", (QUOREPO, "--help"), "gh", ("gh", "--help"), prints(b"repo"))
    row(
        "command: repo list, beside grpcio", repo_list,
        "a grpcio script", (*python, _LIST_WITH_GRPCIO), has_all_names,
    )  # fmt: skip
    row(
        "Python: import, and one call", (*python, _REF_WITH_CLIENT),
        "a grpcio script", (*python, _REF_WITH_GRPCIO), bytes.__eq__,
    )  # fmt: skip

    path = site.samples.busy_files[0]
    with running_etcd(site.workspace, site.tls) as etcd:
        for name, ours, theirs, output in (
            ("repo list", repo_list, ("get", "--prefix", ""), b"app"),
            ("status", (QUOREPO, "status"), ("endpoint", "status", "-wtable"), b"n1"),
            (
                "file get",
                (QUOREPO, "file", "get", "app", path),
                ("get", "key"),
                site.git("show", f"main:{path}"),
            ),
        ):
            row(f"command: {name}", ours, "etcdctl", (*etcd.etcdctl, *theirs), prints(output))


def _git_commands(site, recorder):
    """Lists the refs of a private repository, with three ways to authenticate."""
    node, home = site.node, site.workspace.cleared("home")
    home.mkdir()
    node.client.repositories.fork("app", "private", only="HEAD")
    ls_remote = "ls-remote", f"{node.origin}/private.git"

    (home / "stored").write_text(node.url("private").removesuffix("/private.git") + "\n")
    helper = f"credential.helper=store --file {home}/stored"
    theirs = _side(site, f"{site.git.name} credential-store", "git", "-c", helper, *ls_remote)

    user = {"HOME": home, "XDG_CONFIG_HOME": home, "GIT_CONFIG_GLOBAL": home / "gitconfig"}
    options = "--ca-file", site.tls.certificate, "--git", "--with-token"
    site.workspace.run(QUOREPO, "login", node.origin, *options, stdin=node.token.encode(), **user)
    ours = _side(site, "quorepo", "git", *ls_remote, **user)
    recorder.compare("command: git ls-remote after quorepo login", range(2 * _RUNS), ours, theirs)

    variables = {**node.variables, "GIT_SSH_COMMAND": f"{QUOREPO} transfer"}
    ours = _side(site, "quorepo", "git", "ls-remote", "cluster:private", **variables)
    recorder.compare("command: git ls-remote through quorepo transfer", range(_RUNS), ours, theirs)
    node.drop("private")


def _python_calls(site, recorder):
    client, login = site.node.client, [("authorization", f"Bearer {site.node.token}")]
    credentials = grpc.ssl_channel_credentials(site.tls.certificate.read_bytes())

    def row(name, calls, ours, theirs):
        sides = Side("quorepo", ours, time.process_time), Side("grpcio", theirs, time.process_time)
        recorder.compare(f"Python: {name}", range(calls), *sides)

    def used_fields(commits):
        return [(commit.oid, commit.message, commit.author.name) for commit in commits]

    with grpc.secure_channel(site.node.layout.grpc, credentials) as channel:
        refs = ref_pb2_grpc.RefServiceStub(channel)
        commits = commit_pb2_grpc.CommitServiceStub(channel)

        def get_ref(_):
            request = ref_pb2.GetRefRequest(repository="app", name=b"refs/heads/main")
            return refs.GetRef(request, metadata=login).ref.oid

        def list_commits(_):
            request = commit_pb2.ListCommitsRequest(
                repository="app", revisions=[b"main"], page_size=1000
            )
            return used_fields(commits.ListCommits(request, metadata=login).commits)

        def list_commits_with_client(_):
            page = next(client.commits.list("app", "main", page_size=1000).pages())
            return used_fields(page.items)

        row("a small call", 200, lambda _: client.refs.get("app", "refs/heads/main").oid, get_ref)
        row("1,000 commits", 20, list_commits_with_client, list_commits)
