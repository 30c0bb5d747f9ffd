"""Callbacks decide on changes of refs, and read the repository as it would be."""

import gzip
import random
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from support.access import add_user, mint, outcome, reading, revoke
from support.callbacks import NO, SECRET, YES, raw, serving_hook
from support.git import ENVIRONMENT, WorkTree, git, refs_of
from support.peer_certificates import authority, now
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo import errors
from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import DiffOptions, FileAction, RefTransaction, RefUpdate, Signature

MAIN = "refs/heads/main"
ANN = Signature("Ann", "ann@example.org")


def test_callback_receives_the_push_and_its_message_reaches_the_terminal(
    hook, admin, work, push, team, app
):
    hook.answer = lambda asked: {"allow": True, "message": "well done"}
    assert "remote: well done" in push("main").stderr
    old, new = work.head(), work.commit("second")
    hook.answer = lambda asked: {"allow": False, "message": "nö\x1b[2J\u202e\x9b\rsee the wiki"}
    told = push("--quiet", "-o", "ci.skip", "main", check=False).stderr
    assert "remote: nö?[2J??" in told
    assert "remote: see the wiki" in told
    assert f"[remote rejected] main -> main (declined by the callback of '{team}': nö" in told
    assert admin.commits.get(app).oid == old
    first, second = hook.asked
    assert (first["creates"], first["refs"][0]["old"], second["creates"]) == (True, None, False)
    assert first["repository_id"] == second["repository_id"]
    assert second["refs"] == [{"name": MAIN, "old": old, "new": new, "forced": False}]
    assert (second["user"], second["repository"], second["path"]) == ("admin", app, team)
    assert second["push_options"] == ["ci.skip"]


def test_a_push_that_waits_for_a_callback_says_so(api, hook, work, app):
    may_answer = threading.Event()
    hook.answer = lambda asked: YES if may_answer.wait(PATIENCE_S) else NO
    argv = ["git", "push", "--progress", api.under_test.url(app), "main"]
    with subprocess.Popen(
        argv, cwd=work.path, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True
    ) as pushing:
        first_wait = next((line for line in pushing.stderr if "Waiting" in line), "")
        may_answer.set()
        pushing.communicate()
    assert "Waiting for a callback" in first_wait
    assert pushing.returncode == 0


@pytest.mark.parametrize("late", ["sha1", "sha256"])
def test_first_push_is_refused_if_a_concurrent_push_set_another_object_format(
    api, hook, admin, app, tmp_path, late
):
    trees = {name: WorkTree(tmp_path / name, object_format=name) for name in ("sha1", "sha256")}
    slow, (fast,) = trees.pop(late), trees.values()
    heads, shown = [slow.commit("slow"), fast.commit("fast")], []
    admin.repositories.create(app)

    def overtake(asked):
        with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
            shown.append(client.commits.get(app).oid)
        if len(shown) == 1:
            fast.git("push", api.under_test.url(app), "main")
        return YES

    hook.answer = overtake
    told = slow.git("push", api.under_test.url(app), "main:other", check=False).stderr
    assert f"a concurrent request gave '{app}' another format than {late}" in told
    assert shown == heads
    assert set(refs_of(api.under_test.url(app)).values()) == {fast.head()}


@pytest.mark.parametrize("size", [10, 500_000], ids=["inline", "file"])
@pytest.mark.parametrize("creates", [True, False])
def test_pending_push_is_readable_only_with_the_callbacks_token(
    api, edge, hook, admin, work, push, app, size, creates
):
    if not creates:
        push("main", "main:gone")
    old, content = work.head(), random.Random(size).randbytes(size)
    new = work.commit("second", {"new.bin": content, "new.txt": "needle\n"})
    work.git("tag", "-am", "release", "v1")
    tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    reads = [
        lambda c: c.commits.get(app, new).message == b"second\n",
        lambda c: [each.oid for each in c.commits.list(app, new, page_size=1)] == [new, old],
        lambda c: len(list(c.commits.tree(app, tree))) == 3,
        lambda c: len(list(c.diffs.patches(app, old, new))) == 2,
        lambda c: c.blobs.file(app, "new.bin", "v1").data == content,
        lambda c: len(c.commits.search(app, "ne+dle", new, regular_expression=True).matches) == 1,
    ]

    def others_see_nothing():
        for read in reads:
            with pytest.raises(errors.NotFound):
                read(admin)

    def answer(asked):
        with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
            assert [read(client) for read in reads] == [True] * len(reads)
            assert client.commits.get(app).oid == new
            names = [ref.name for ref in client.refs.list(app, page_size=1)]
            assert names == [MAIN.encode(), b"refs/tags/v1"]
        others_see_nothing()
        return NO

    hook.answer = answer
    assert "declined" in push("main", "v1", *[] if creates else [":gone"], check=False).stderr
    others_see_nothing()
    assert reading(api, app, hook.asked[-1]["token"]) == "UNAUTHENTICATED"
    folder = edge.config.node.data_dir / "tmp"
    eventually(lambda: not list(folder.glob("preview-*")))


def test_callbacks_preview_token_can_only_read_the_pushed_repository(
    api, hook, admin, client_of, push, team, app
):
    push("main")
    admin.repositories.create(f"{team}other")

    def answer(asked):
        token = asked["token"]
        assert reading(api, app, token) == "OK"
        assert reading(api, f"{team}other", token) == "NOT_FOUND"
        assert outcome(mint, api, app, token) == "NOT_FOUND"
        assert git("ls-remote", api.under_test.url(app, token), check=False).returncode
        with client_of(token) as client:
            with pytest.raises(errors.PermissionDenied):
                client.operations.create_branch(app, "mine", "main")
            with pytest.raises(errors.PermissionDenied):
                client.repositories.fork(app, f"{team}copy")
        return YES

    hook.answer = answer
    push("main:next")


def test_every_way_to_change_a_ref_consults_the_callback(
    api, hook, admin, work, push, team, app, tmp_path
):
    push("main")
    oid = work.commit("second")
    push("main:next")
    work.git("bundle", "create", str(tmp_path / "bundle"), "main")
    admin.repositories.fork(app, f"outside-{app}")
    before, calls = refs_of(api.under_test.url(app)), admin.operations
    update, files = [RefUpdate(MAIN, oid, expected_oid=None)], [FileAction("create", "a", b"a")]
    hook.answer = lambda asked: {"allow": False, "message": "frozen"}
    for change in (
        lambda: admin.refs.update(app, update),
        lambda: admin.refs.delete(app, ["refs/heads/next"]),
        lambda: admin.refs.set_head(app, oid=oid),
        lambda: admin.refs.set_default_branch(app, "next"),
        lambda: calls.commit_files(app, "main", files, message="m", author=ANN),
        lambda: calls.create_branch(app, "new", "main"),
        lambda: calls.delete_branch(app, "next"),
        lambda: calls.create_tag(app, "v1", "main", message="m", tagger=ANN),
        lambda: calls.merge(app, "main", "next", author=ANN),
        lambda: admin.repositories.fork(app, f"{team}fork"),
        lambda: admin.repositories.rename(f"outside-{app}", f"{team}moved"),
        lambda: admin.imports.from_bundle(f"{team}imported", tmp_path / "bundle"),
    ):
        with pytest.raises(errors.PermissionDenied, match="frozen"):
            change()
    assert "frozen" in str(admin.refs.update_many([RefTransaction(app, update)])[0].error)
    assert refs_of(api.under_test.url(app)) == before
    hook.answer = lambda asked: YES
    admin.refs.set_default_branch(app, "next")
    head = {"name": "HEAD", "old": f"ref: {MAIN}", "new": "ref: refs/heads/next", "forced": False}
    assert hook.asked[-1]["refs"] == [head]


def test_callback_can_read_a_pending_fork_and_a_pending_api_commit(
    hook, admin, client_of, push, team, app
):
    push("main")
    seen = []

    def answer(asked):
        with client_of(asked["token"]) as client:
            seen.append((asked["source"], client.blobs.file(f"{team}fork", "README").data))
        return YES

    hook.answer, request_id = answer, str(new_request_uuid())
    admin.repositories.fork(app, f"{team}fork")
    files = [FileAction("update", "README", b"new")]
    for _repeat in range(2):
        admin.operations.commit_files(
            f"{team}fork", "main", files, message="m", author=ANN, request_id=request_id
        )
    assert seen == [(app, b"hello\n"), (None, b"new")]
    assert hook.asked[-1]["request_id"] == request_id


def test_a_callback_checks_the_ref_that_a_merge_goes_to(hook, admin, push, app):
    push("main")
    hook.answer, ref = lambda _: NO, "refs/merge-requests/1/merge"
    with pytest.raises(errors.PermissionDenied):
        admin.operations.merge(app, "main", "main", to_ref=ref)
    assert [update["name"] for update in hook.asked[-1]["refs"]] == [ref]


def test_push_needs_approval_from_both_the_folder_and_the_repository_callback(
    hook, admin, push, app
):
    push("main")
    with serving_hook() as own:
        admin.callbacks.set(app, own.url, secret=SECRET, timeout_s=60)
        for above, below in ((NO, YES), (YES, NO), (YES, YES)):
            hook.answer, own.answer = lambda _, a=above: a, lambda _, b=below: b
            assert (push("main:next", check=False).returncode == 0) == (above == below)


def test_callback_approval_holds_only_for_the_old_ref_value_that_it_was_sent(
    hook, admin, work, push, app
):
    first, second, third = work.head(), work.commit("second"), work.commit("third")
    push(f"{first}:{MAIN}", "main:all")

    def answer(asked):
        [ref] = asked["refs"]
        if (ref["old"], ref["new"]) == (first, third):
            admin.refs.update(app, [RefUpdate(MAIN, second, expected_oid=first)])
        return {"allow": ref["old"] == first}

    hook.answer = answer
    with pytest.raises(errors.PermissionDenied):
        admin.refs.update(app, [RefUpdate(MAIN, third, expected_oid=None)])
    assert admin.commits.get(app).oid == second


def test_approved_push_fails_if_the_grant_is_revoked_during_the_callback(
    api, hook, admin, push, team, app
):
    push("main")
    user = add_user(api, "write", team)
    hook.answer = lambda asked: revoke(api, user.user, team) or YES
    assert push("main:next", token=user.token, check=False).returncode
    assert not admin.refs.exists(app, "refs/heads/next")


def test_hidden_refs_are_not_sent_to_a_callback(hook, admin, work, push, app):
    push("main")
    names = ("refs/keep/1", "refs/heads/next")
    admin.refs.update(app, [RefUpdate(name, work.head(), expected_oid=None) for name in names])
    assert [ref["name"] for ref in hook.asked[-1]["refs"]] == ["refs/heads/next"]


def hangs(hook):
    hook.ended.wait()
    return []


def drips(hook):
    yield b"HTTP/1.1 200 OK\r\n\r\n"
    while not hook.ended.wait(0.02):
        yield b" "


ALLOW = b'{"allow": true}'
FAULTS = {
    "hangs": (hangs, "did not answer within"),
    "drips": (drips, "did not answer within"),
    "500": (lambda hook: raw(ALLOW, 500), "status 500"),
    "redirect": (lambda hook: raw(ALLOW, 307, f"Location: {hook.url}"), "status 307"),
    "10 MB": (lambda hook: raw(ALLOW + b" " * 10_000_000), "more than 65536 bytes"),
    "gzip": (lambda hook: raw(gzip.compress(ALLOW), 200, "Content-Encoding: gzip"), "not a JSON"),
    "html": (lambda hook: raw(b"<p>intranet</p>"), "not a JSON"),
    "deep": (lambda hook: raw(b"[" * 60_000), "not a JSON"),
    "no bool": (lambda hook: {"allow": "true"}, "field 'allow'"),
    "no HTTP": (lambda hook: [b"intranet\r\n\r\n"], "HTTP response was incomplete"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_failing_callback_refuses_the_push_unless_it_is_set_to_fail_open(
    edge, hook, admin, push, app, fault
):
    answer, words = FAULTS[fault]
    timeout_s = 0.2 if answer in (hangs, drips) else 60
    failed = edge.base.metrics.callbacks.labels("push", "failed")._value
    before, hook.answer = failed.get(), lambda asked: answer(hook)
    hook.set(timeout_s)
    told = push("main", check=False).stderr
    assert words in told
    assert "intranet" not in told
    assert not admin.repositories.exists(app)
    hook.set(timeout_s, fail_open=True)
    assert words in push("main").stderr
    assert failed.get() == before + 2
    assert edge.base.metrics.pushes.labels("failed")._value.get() == 0


def test_push_is_refused_at_the_callback_concurrency_limit_even_if_set_to_fail_open(
    edge, hook, push, monkeypatch
):
    monkeypatch.setitem(edge.config.callbacks.__dict__, "concurrent_max", 1)
    proceed = threading.Event()
    hook.answer = lambda asked: proceed.wait(60) and YES
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(push, "main")
        eventually(lambda: hook.asked)
        hook.set(0.1, fail_open=True)
        second = push("main:next", check=False)
        proceed.set()
        first.result()
    assert second.returncode
    assert "callbacks.concurrent_max" in second.stderr


@pytest.mark.parametrize("key", ["allow_private", "allow_http"])
def test_node_refuses_to_call_a_callback_address_that_its_config_forbids(
    edge, hook, push, monkeypatch, key
):
    monkeypatch.setitem(edge.config.callbacks.__dict__, key, False)
    assert f"callbacks.{key}" in push("main", check=False).stderr
    assert not hook.asked


def test_callback_host_is_resolved_once_and_must_match_the_certificate(
    edge, admin, push, team, monkeypatch, tmp_path
):
    issued = issue_listener_certificate(authority(), ["localhost"], now(), timedelta(days=1))
    (tmp_path / "ca.pem").write_bytes(authority().certificate_pem)
    (tmp_path / "own.pem").write_bytes(issued.certificate_pem + issued.key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "own.pem")
    monkeypatch.setitem(edge.config.callbacks.__dict__, "ca_file", tmp_path / "ca.pem")
    resolve, resolved = socket.getaddrinfo, []

    def to_loopback(host, *arguments, **named):
        resolved.append(host)
        return resolve("127.0.0.1", *arguments, **named)

    with serving_hook(tls) as hook:
        monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
        for name, words in (("other.test", "not trusted"), ("localhost", "[new branch]")):
            url = hook.url.replace("http://127.0.0.1", f"https://{name}")
            admin.callbacks.set(team, url, secret=SECRET, timeout_s=60)
            assert words in push("main", check=False).stderr
            assert resolved.count(name) == 1

        answers = threading.Event()
        monkeypatch.setattr(socket, "getaddrinfo", lambda *a: answers.wait(240) and to_loopback(*a))
        try:
            assert "[new branch]" in push("main:other").stderr, "by the last address"
        finally:
            answers.set()

        def unknown(*_):
            raise socket.gaierror(socket.EAI_NONAME, "unknown")

        monkeypatch.setattr(socket, "getaddrinfo", unknown)
        monkeypatch.setattr("quorepo.cluster.peer.resolver._NSSWITCH", tmp_path / "nsswitch.conf")
        (tmp_path / "nsswitch.conf").write_text("hosts: files dns myhostname")
        assert "[new branch]" in push("main:rhel").stderr, "this may be an outage"
        (tmp_path / "nsswitch.conf").write_text("hosts: files dns")
        assert "not resolved" in push("main:debian", check=False).stderr


def test_a_plain_openssl_ca_is_trusted_also_with_the_defaults_of_python_3_13(
    edge, admin, push, team, monkeypatch, tmp_path, caplog
):
    new = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""
        openssl req -x509 {new} -subj /CN=ca -keyout ca.key -out ca.pem
        openssl req {new} -subj /CN=hook -keyout own.key -out own.csr
        echo subjectAltName=IP:127.0.0.1 > names
        openssl x509 -req -in own.csr -CA ca.pem -CAkey ca.key -extfile names -out own.pem
    """
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "own.pem", tmp_path / "own.key")
    default = ssl.create_default_context

    def strict(**named):
        context = default(**named)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    with serving_hook(tls) as hook:
        admin.callbacks.set(team, hook.url.replace("http", "https"), secret=SECRET, timeout_s=60)
        monkeypatch.setattr(edge.external.sender, "_tls", None)
        monkeypatch.setitem(edge.config.callbacks.__dict__, "ca_file", None)
        assert "unable to get local issuer" in push("main", check=False).stderr
        [failed] = [each for each in caplog.records if each.message == "callback failed"]
        assert "CERTIFICATE_VERIFY_FAILED" in failed.fields["cause"]
        edge.external.sender._tls, edge.config.callbacks.__dict__["ca_file"] = (
            None,
            tmp_path / "ca.pem",
        )
        push("main")


def test_a_callback_is_not_asked_about_a_head_that_a_rule_refuses(admin, team, app, hook, push):
    push("main", "main:other")
    admin.rules.set(team, "HEAD", pushers=["@maintainers"])
    hook.asked.clear()
    with pytest.raises(errors.PermissionDenied, match="rule 'HEAD'"):
        admin.refs.set_default_branch(app, "other")
    assert not hook.asked


def test_a_callback_that_is_set_while_head_is_checked_is_asked_too(admin, team, app, hook, push):
    push("main", "main:other")

    def answer(asked):
        admin.callbacks.set(app, hook.url, secret=SECRET, timeout_s=60)
        return {"allow": asked["path"] == team}

    hook.answer = answer
    with pytest.raises(errors.PermissionDenied):
        admin.refs.set_default_branch(app, "other")
    assert admin.repositories.get(app).head == b"refs/heads/main"


def test_gitattributes_hide_no_content_from_a_callback(hook, work, push, app):
    work.commit("second", {".gitattributes": "secret export-ignore binary\n", "secret": "needle\n"})
    seen = []

    def answer(asked):
        with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
            options = DiffOptions(apply_attributes=True)
            patches = client.diffs.patches(app, "", "main", options=options)
            seen.append(b"".join(file.patch for file in patches))
            seen.append(b"".join(client.repositories.archive(app, "main")))
        return YES

    hook.answer = answer
    push("main")
    assert [b"needle" in data for data in seen] == [True, True]
