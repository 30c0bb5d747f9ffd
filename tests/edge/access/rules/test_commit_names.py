"""A branch or tag cannot pose as a pinned commit where refs are protected, and warns elsewhere."""

import pytest
from support.cli import runner
from support.http_backend import backend, bare_clone

from quorepo.errors import PermissionDenied
from quorepo.types import RefUpdate

WARNING = "the name is the id of another commit"
REFUSAL = "the id of another commit prohibited by rule"


@pytest.fixture
def pin(app, work):
    return work.head()


@pytest.mark.parametrize("kind", ["heads", "tags"])
def test_ref_named_after_another_commit_id_is_refused_under_a_protecting_rule(
    admin, writer, app, work, push, pin, kind
):
    admin.rules.set(app, "release", no_delete=True)
    name = f"refs/{kind}/{pin}"
    assert REFUSAL in push(f"other:{name}")[pin]
    assert push(f"other:refs/{kind}/{pin.upper()}")
    with pytest.raises(PermissionDenied, match=REFUSAL):
        writer.operations.create_tag(app, pin, "other")
    with pytest.raises(PermissionDenied, match=REFUSAL):
        writer.refs.update(
            app, [RefUpdate(name, work.git("rev-parse", "other").stdout.strip(), "")]
        )
    assert not push(f"other:refs/{kind}/build/{pin}", f"other:refs/{kind}/{'a' * 40}")
    work.git("tag", "-am", "annotated", "same")
    assert not push(f"{'same' if kind == 'tags' else 'main'}:{name}")
    assert REFUSAL in push(f"+other:{name}")[pin]
    assert not push(f":{name}")
    new = work.commit("in the same push")
    assert push("main", f"other:refs/{kind}/{new}").keys() == {new}


def test_ref_named_after_a_commit_id_only_warns_if_unprotected_or_in_a_first_push(
    api, admin, team, app, work, pin
):
    def warns(path, source):
        done = work.git("push", api.under_test.url(path), "main", f"+{source}:refs/heads/{pin}")
        return WARNING in done.stderr

    admin.rules.set(team, "*", max_file_bytes=10**6)
    assert not warns(app, "main")
    assert warns(app, "other")
    admin.rules.set(team, "main", no_force=True)
    assert warns(app, "v1")
    assert warns(f"{team}first", "other")


def test_forks_imports_and_restores_only_warn_of_a_ref_named_after_a_commit_id(
    api, admin, team, app, work, push, pin, tmp_path
):
    name = f"refs/heads/{pin}"
    work.git("update-ref", name, "other")
    assert not push(name)
    admin.rules.set(team, "main", no_force=True)
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)

    def warns(*arguments):
        done = run(*arguments)
        assert done.exit_code == 0, done.stderr
        return f"warning: {name}: {WARNING}" in done.stderr

    assert warns("repo", "fork", app, f"{team}fork")
    assert warns("repo", "fork", app, f"{team}separate", "--separate")
    assert not warns("repo", "fork", app, f"{team}part", "--only", "main")
    assert warns("repo", "unbundle", f"{team}bundle", str(tmp_path / "bundle"))
    deletion = admin.refs.update(app, [RefUpdate(name, "", None)])[0]
    assert warns("ref", "restore", app, "--at", f"before:{deletion}", "--yes")
    bare_clone(work.path, tmp_path / "served/app.git")
    with backend(tmp_path / "served") as source:
        assert warns("repo", "import", f"{team}import", source.url("app.git"))
