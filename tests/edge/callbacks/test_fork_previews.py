"""A callback reads no more of a fork than the fork's users do."""

from support.callbacks import YES

from quorepo.types import RefUpdate

MAIN = "refs/heads/main"


def test_a_preview_of_a_fork_shows_only_what_the_forks_refs_reached(
    hook, admin, client_of, work, push, team, app
):
    first, second, secret = work.head(), work.commit("second"), work.commit("secret")
    push(f"{second}:{MAIN}", "main:gone")
    admin.operations.delete_branch(app, "gone")
    seen = []

    def answer(asked):
        with client_of(asked["token"]) as client:
            found = client.commits.check_objects(f"{team}fork", [first, second, secret])
        seen.append([one.oid for one in found])
        return YES

    hook.answer = answer
    admin.repositories.fork(app, f"{team}fork")
    admin.refs.update(f"{team}fork", [RefUpdate(MAIN, first, expected_oid=second)])
    assert seen == [[first, second, ""]] * 2
