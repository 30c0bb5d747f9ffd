"""Webhooks on real nodes: the death of the node that delivers, a rehearsal and a restore."""

import datetime

import pytest
from support.demo import Demo
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

ALLOWED = ("--set", "callbacks.allow_http=true", "--set", "callbacks.allow_private=true")


def test_no_event_is_lost_when_the_delivering_node_dies(tmp_path, work):
    (secret := tmp_path / "hook.secret").write_text(SECRET)
    work.git("commit", "--quiet", "--allow-empty", "--message", "first")
    refs = [f"refs/heads/b{number}" for number in range(4)]
    with Demo(tmp_path / "demo", *ALLOWED) as demo, receiving() as receiver:
        demo.cli("webhook", "add", "team/", receiver.url, "--secret-file", str(secret))
        leader, other = demo.leader(0), demo.follower(0)
        receiver.status = lambda _: 503
        for ref in refs:
            work.git("push", "--quiet", demo.url(other, "team/app"), f"HEAD:{ref}")
        [refused, *_] = receiver.wait(1, 503)
        demo.kill(leader)
        receiver.status = lambda _: 202
        eventually(lambda: receiver.requests[-1].body["ref"] == refs[-1], what="the last push")
        taken = receiver.wait(len(refs))
        # A request of the dead node may still arrive, and a slow election repeats deliveries.
        assert list(dict.fromkeys(each.body["ref"] for each in taken)) == refs
        assert taken[0].id == refused.id
        assert taken[0].body["after"] in work.git("ls-remote", demo.url(other, "team/app")).stdout
        for command in ("test", "list", "deliveries", "remove"):
            assert SECRET not in demo.cli("webhook", command, "team/", node=other).stdout


@pytest.mark.slow
def test_trial_restore_sends_no_webhook_and_a_real_restore_resumes_deliveries(tmp_path, work):
    (secret := tmp_path / "hook.secret").write_text(SECRET)
    work.git("commit", "--quiet", "--allow-empty", "--message", "first")
    archive = tmp_path / "archive"

    def push(demo, *names):
        for name in names:
            work.git("push", "--quiet", demo.url("n1", "team/app"), f"HEAD:refs/heads/{name}")

    def lists(demo, word):
        eventually(lambda: word in demo.cli("webhook", "deliveries", "team/", "-o", "json").stdout)

    with receiving() as receiver:
        backup = ("--set", f'backup.url="{archive.as_uri()}"')
        with Demo(tmp_path / "old", *ALLOWED, *backup, nodes=1) as old:
            old.cli("webhook", "add", "team/", receiver.url, "--secret-file", str(secret))
            receiver.status = lambda _: 503
            push(old, "waiting")
            lists(old, "failing")
            moment = datetime.datetime.now(datetime.UTC).isoformat()
            receiver.status = lambda _: 202
            push(old, "undone", "again")
            lists(old, "again")
            old.cli("backup", "now")
        before = {each.body["ref"]: each.id for each in receiver.wait(3)}
        receiver.requests.clear()

        restore = ("--restore-from", str(archive), "--at", moment)
        with Demo(tmp_path / "rehearsal", *ALLOWED, *restore, nodes=1) as rehearsal:
            push(rehearsal, "rehearsed")
            assert "rehearsal" in rehearsal.cli("webhook", "test", "team/", check=False).stderr
        assert not receiver.requests

        with Demo(tmp_path / "new", *ALLOWED, nodes=1) as new:
            new.kill("n1")
            config = str(new.directory / "config/n1.toml")
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("QUOREPO_BACKUP__URL", archive.as_uri())
                new.cli(
                    "restore", "--from", str(archive), "--at", moment, "--config", config, "--yes"
                )
            new.restart("n1", QUOREPO_BACKUP__URL=archive.as_uri())
            new.wait_until_serving("n1")
            push(new, "new", "again")
            taken = receiver.wait(3)
    assert [each.body["ref"].rpartition("/")[2] for each in taken] == ["waiting", "new", "again"]
    assert taken[0].id == before["refs/heads/waiting"]
    assert {each.id for each in taken[1:]}.isdisjoint(before.values())
