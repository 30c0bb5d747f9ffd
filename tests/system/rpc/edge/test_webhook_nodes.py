"""Webhooks on three real nodes: the commands, and the death of the node that delivers."""

from support.demo import Demo
from support.webhook_receiver import SECRET, receiving

ALLOWED = ("--set", "callbacks.allow_http=true", "--set", "callbacks.allow_private=true")


def test_no_event_is_lost_with_the_delivering_node(tmp_path, work):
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
        taken = receiver.wait(len(refs))
        assert [each.body["ref"] for each in taken] == refs
        assert taken[0].id == refused.id
        assert taken[0].body["after"] in work.git("ls-remote", demo.url(other, "team/app")).stdout
        for command in ("test", "list", "deliveries", "remove"):
            assert SECRET not in demo.cli("webhook", command, "team/", node=other).stdout
