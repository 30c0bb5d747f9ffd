"""The libraries of receivers take a webhook's body and headers unmodified."""

import base64
import json
import subprocess
import time
import urllib.request

import pytest
import standardwebhooks
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.other_clients import installed

from quorepo.rpc.features.webhooks.github_events import GithubEvents
from quorepo.rpc.features.webhooks.signatures import signed_headers, signing_key
from quorepo.storage.errors import InvalidArgument
from quorepo.v1.event_pb2 import Event
from quorepo.v1.repository_pb2 import CreateRepositoryRequest

APP, SECRET = "team/app", "whsec_" + base64.b64encode(b"k" * 32).decode()
ID = "0123456789abcdef" + "f" * 16


def received(message):
    """The body as Argo CD's library read it, after both libraries checked their signatures."""
    headers = signed_headers(message, "id-1", SECRET.encode(), int(time.time()))
    standardwebhooks.Webhook(SECRET).verify(message.body, headers)
    command = [installed("hookreceiver"), SECRET, *map("=".join, headers.items())]
    return json.loads(subprocess.check_output(command, input=message.body, timeout=30))


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture(scope="module")
def node(api):
    return api.under_test


@pytest.fixture(scope="module")
def bodies(node):
    config = node.edge.config
    return GithubEvents(node.edge.content.history, config.advertise, config.api, config.git)


@pytest.fixture(scope="module")
def told(node, bodies, tmp_path_factory):
    """The function gives the event of a ref that moved between two revisions, and their ids."""
    work = WorkTree(tmp_path_factory.mktemp("pushes") / "work")
    work.commit("first", {"a": "1", "b": "1"})
    work.git("tag", "first")
    work.commit("second", {"a": "2"})
    work.git("rm", "-q", "b")
    work.commit("third", {"dir/ü": "1"})
    work.git("tag", "-am", "a release", "third")
    undoing = work.git("commit-tree", "-m", "undo", "-p", "first", "-p", "main", "first^{tree}")
    work.git("tag", "undoing", undoing.stdout.strip())
    work.commit("odd", {"\udcff": "1"})
    work.git("push", "--tags", node.url(APP), "main")

    def event(old, new, read=received):
        old, new = (one and work.git("rev-parse", one).stdout.strip() for one in (old, new))
        change = Event.RefChange(name=b"refs/heads/main", old_oid=old, new_oid=new)

        async def made():
            view = await node.edge.replica.reads.open(APP)
            return await bodies.push(view, Event(path=APP, repository_id=ID, actor="ann"), change)

        return read(node.do(made())), old, new

    return event


def test_a_push_names_its_repository_and_every_changed_file(told, node):
    push, old, new = told("first", "main~")
    assert (push["ref"], push["before"], push["after"]) == ("refs/heads/main", old, new)
    assert push["repository"]["html_url"] == f"{node.edge.config.advertise.base_url}/{APP}"
    assert (push["repository"]["default_branch"], push["pusher"]["name"]) == ("main", "ann")
    files = [(one["added"], one["modified"], one["removed"]) for one in push["commits"]]
    assert files == [([], ["a"], []), (["dir/ü"], [], ["b"])]
    assert push["head_commit"]["id"] == new


@pytest.mark.parametrize(
    ("old", "new", "flags", "head"),
    [
        ("", "third", ["created"], "third"),  # an annotated tag
        ("main", "", ["deleted"], ""),
        ("main", "first", ["forced"], "first"),
        ("main~", "undoing", [], "undo"),
        ("main~", "main", [], "odd"),  # a file that is not UTF-8
        ("1" * 40, "main", ["forced"], "odd"),  # pruned since
        ("main", "1" * 40, [], ""),
    ],
)
def test_push_event_lists_no_commits_if_the_changed_files_cannot_all_be_listed(
    told, old, new, flags, head
):
    push = told(old, new)[0]
    assert [flag for flag in ("created", "deleted", "forced") if push[flag]] == flags
    assert (push["commits"], push["head_commit"]["message"]) == ([], head)


@pytest.mark.parametrize(
    ("old", "new", "page"),
    [
        ("first", "main~", "/compare/{before}...{after}"),
        ("first", "third", "/compare/{before}...{after}"),  # an annotated tag
        ("main", "first", "/compare/{before}..{after}"),
        ("", "third", "/commit/{head_commit[id]}"),
        ("main", "", ""),
    ],
)
def test_the_links_of_a_push_open_its_pages(told, node, old, new, page):
    push = told(old, new, read=lambda message: json.loads(message.body))[0]
    home = node.edge.config.advertise.clone_url(APP)
    commits = [*push["commits"], push["head_commit"]] if new else []

    assert push["compare"] == home + page.format(**push)
    assert [one["url"] for one in commits] == [f"{home}/commit/{one['id']}" for one in commits]
    headers = {"Authorization": f"Bearer {TOKEN}", "Accept": "text/html"}
    for url in {push["compare"], *(one["url"] for one in commits)}:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as answer:
            assert answer.headers.get_content_type() == "text/html"


@pytest.mark.parametrize("limit", ["_COMMITS_MAX", "_PATH_BYTES_MAX"])
def test_push_event_lists_no_commits_if_the_push_exceeds_a_listing_limit(told, monkeypatch, limit):
    monkeypatch.setattr(f"quorepo.storage.history.outbound.pushed_commits.{limit}", 1)
    assert told("first", "main~")[0]["commits"] == []


def test_push_event_of_a_sha256_repository_has_64_digit_oids(api, bodies, tmp_path):
    node, work = api.under_test, WorkTree(tmp_path / "work", object_format="sha256")
    request = CreateRepositoryRequest(path="long", object_format="OBJECT_FORMAT_SHA256")
    api.call(api.repositories.CreateRepository, request)
    work.commit("first", {"a": "1"})
    work.git("push", node.url("long"), "main")
    oid = work.git("rev-parse", "main").stdout.strip()
    change = Event.RefChange(name=b"refs/heads/\xff", new_oid=oid)
    view = node.do(node.edge.replica.reads.open("long"))
    push = received(node.do(bodies.push(view, Event(path="long", repository_id=ID), change)))
    assert (push["before"], push["head_commit"]["id"]) == ("0" * 64, oid)
    assert push["ref"] == "refs/heads/\\xff"


def test_ping_and_rename_events_are_parsed_and_pack_changes_are_not_sent(bodies):
    pinged = received(bodies.ping(APP, ID))["repository"]
    assert (pinged["full_name"], pinged["id"], pinged["node_id"]) == (APP, 2**52 - 1, ID)
    renamed = Event(kind=Event.KIND_REPOSITORY_RENAMED, old_path="team/old", new_path=APP)
    renamed.repository_id = ID
    body = received(bodies.other(None, renamed))
    assert (body["action"], body["repository"]["name"]) == ("renamed", "app")
    assert bodies.other(None, Event(kind=Event.KIND_PACKS_CHANGED)) is None


def test_plain_secret_is_used_as_is_and_a_malformed_whsec_secret_is_refused():
    assert signing_key(b"plain") == b"plain"
    for secret in (b"whsec_", b"whsec_no base64"):
        with pytest.raises(InvalidArgument, match="base64"):
            signing_key(secret)
