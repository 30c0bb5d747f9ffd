"""New branches and tags that break fetches on macOS or Windows are accepted with a warning."""

import dataclasses

import pytest
from support.cli import runner
from support.http_backend import backend, bare_clone

from quorepo.rpc.edge.writes import portable_names
from quorepo.storage.errors import Unavailable
from quorepo.types import RefUpdate

WARNING = "warning: fetches on macOS or Windows can fail"


@pytest.fixture(params=["all names", "search", "search in a thread"])
def _each_way(request, monkeypatch):
    if request.param != "all names":
        monkeypatch.setattr(portable_names, "_READ_PER_NAME_MAX", 1)
    if request.param == "search in a thread":
        monkeypatch.setattr(portable_names, "_STEPS_INLINE_MAX", 0)


@pytest.fixture
def warning(api, app, work):
    """Pushes, and gives the warning that git has printed."""

    def warning(*refs, check=True):
        done = work.git("push", api.under_test.url(app), *refs, check=check)
        lines = [line for line in done.stderr.splitlines() if "warning" in line]
        assert len(lines) <= 1
        return "".join(lines)

    return warning


@pytest.fixture
def warned(admin, monkeypatch):
    """A client, and the warnings that it gets."""
    got = []
    options = dataclasses.replace(admin._transport._options, on_warning=got.append)
    monkeypatch.setattr(admin._transport, "_options", options)
    return admin, got


@pytest.mark.usefixtures("_each_way")
def test_push_warns_of_unportable_ref_names_only_when_it_creates_them(warning):
    assert not warning("main:refs/heads/feature/y", "main:refs/notes/aux", "main:refs/tags/Other")
    assert "'refs/heads/feature/y'" in warning("main:refs/heads/Feature/x")
    assert "'refs/heads/other'" in warning("main:refs/heads/OTHER/x")
    assert "'refs/tags/v1'" in warning("main:refs/tags/V1")
    assert WARNING in warning("main:refs/heads/a", "main:refs/heads/A")
    assert WARNING in warning("main:refs/heads/con.txt")

    assert not warning("+other:refs/heads/Feature/x", "+other:refs/heads/con.txt")
    assert not warning("main:refs/heads/unrelated")


@pytest.mark.usefixtures("_each_way")
def test_case_collision_with_a_deleted_ref_gives_no_warning(warning):
    assert not warning(":other", "other:refs/heads/Other")


@pytest.mark.usefixtures("_each_way")
def test_case_collision_with_a_hidden_ref_gives_no_warning(api, warning, monkeypatch):
    assert not warning("main:refs/heads/secret/x")
    monkeypatch.setitem(
        api.under_test.edge.config.git.__dict__, "hidden_refs", ["refs/heads/secret"]
    )
    assert not warning("main:refs/heads/Secret/x")


def test_a_refused_ref_gets_no_warning(admin, app, warning):
    admin.rules.set(app, "main", no_force=True)
    assert not warning("main:refs/heads/Main", check=False)
    assert WARNING in warning("main:refs/heads/Other")


def test_multi_part_push_of_unportable_ref_names_gets_one_warning(warning):
    assert WARNING in warning(*(f"main:refs/heads/a>{n}" for n in range(50)))


def test_api_warns_of_unportable_ref_names_only_when_it_creates_them(warned, app, work):
    client, got = warned
    client.operations.create_branch(app, "Other", "main")
    assert WARNING in got.pop()

    # Without an expected value, only apply knows which refs are new.
    updates = [
        RefUpdate(f"refs/heads/{name}", work.head(), None) for name in [*"abcdefghij", "nul"]
    ]
    client.refs.update(app, updates)
    assert WARNING in got.pop()

    client.refs.update(app, updates)
    client.refs.update(
        app, [RefUpdate("refs/heads/nul", client.refs.get(app, "refs/heads/other").oid, None)]
    )
    assert not got


def test_error_in_the_ref_name_portability_check_only_warns_the_pusher(api, warning, monkeypatch):
    def fail(*_arguments):
        raise Unavailable("no state")

    monkeypatch.setattr(portable_names, "_NEW_INLINE_MAX", 0)
    monkeypatch.setattr(portable_names, "_stored_names", fail)
    assert f"failed: {Unavailable.reason}" in warning("main:refs/heads/new")


@pytest.mark.parametrize("branches", [0, 110], ids=["few refs", "many refs"])
def test_forks_imports_and_restores_warn_of_unportable_ref_names(
    api, admin, team, app, work, warning, tmp_path, branches
):
    names = ["refs/heads/Main", *(f"refs/heads/b{n}" for n in range(branches))]
    work.git("push", ".", *(f"refs/heads/other:{name}" for name in names))
    assert warning(*names)
    admin.rules.set(team, "main", no_force=True)
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)

    def warnings(*arguments):
        done = run(*arguments)
        assert done.exit_code == 0, done.stderr
        return done.stderr.count("fetches on macOS")

    assert warnings("repo", "fork", app, f"{team}fork") == 1
    assert warnings("repo", "fork", app, f"{team}separate", "--separate") == 1
    assert warnings("repo", "fork", app, f"{team}part", "--only", "main") == 0
    assert warnings("repo", "unbundle", f"{team}bundle", str(tmp_path / "bundle")) == 1
    deletion = admin.refs.update(app, [RefUpdate(names[0], "", None)])[0]
    assert warnings("ref", "restore", app, "--at", f"before:{deletion}", "--yes") == 1
    bare_clone(work.path, tmp_path / "served/app.git")
    with backend(tmp_path / "served") as source:
        assert warnings("repo", "import", f"{team}import", source.url("app.git")) == 1
