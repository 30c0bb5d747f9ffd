"""A new path has no invisible characters, and existing paths that have some stay valid."""

import pytest
from support.git import git

from quorepo import errors
from quorepo.rpc.edge.reads import reads


@pytest.mark.parametrize(
    "name", ["\ufeffa", "a ", " a/b", "a\u200b", "a\u00a0b", "a\u200d.git", "a\ufe0f", "a\u3164"]
)
def test_invisible_characters_are_refused(client, team, name):
    with pytest.raises(errors.InvalidArgument, match=r"has (a space|the invisible character U\+)"):
        client.repositories.create(f"{team}/{name}")


def test_inner_spaces_and_joiners_of_other_scripts_are_accepted(client, team):
    path = f"{team}/my app/\u0645\u06cc\u200c\u0634\u0648\u062f"
    assert client.repositories.create(path).path == path


def test_rename_fork_undelete_import_and_push_refuse_invisible_characters(api, client, team, work):
    repositories, good, bad = client.repositories, f"{team}/a", f"{team}/a\u200b"
    repositories.create(good)
    deleted = repositories.create(f"{team}/deleted")
    repositories.delete(deleted.path)
    for attempt in (
        lambda: repositories.rename(good, bad),
        lambda: repositories.fork(good, bad),
        lambda: repositories.undelete(deleted.repository_id, bad),
        lambda: client.imports.from_bundle(bad, b"# v2 git bundle\n"),
    ):
        with pytest.raises(errors.InvalidArgument, match=r"U\+200B"):
            attempt()
    work.commit("first")
    url = api.under_test.url(f"{good}%E2%80%8B")
    assert "U+200B" in work.git("push", url, "main", check=False).stderr


def test_existing_repository_paths_with_trailing_spaces_stay_usable(
    api, client, team, work, monkeypatch
):
    repositories, old = client.repositories, f"{team}/x /a "
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(reads, "describe_invisible", lambda _: "")
        created = repositories.create(old)
    work.commit("first")
    work.git("push", url := api.under_test.url(old.replace(" ", "%20")), "main")
    with pytest.raises(errors.AlreadyExists):
        repositories.create(old)
    repositories.delete(old)
    repositories.undelete(created.repository_id)
    assert git("ls-remote", url).stdout
    repositories.rename(old, f"{team}/x /a")  # the folder exists

    restoring = f"{team}/y /.restoring-{'0' * 12}-{'0' * 12}"
    repositories.create(restoring)
    repositories.rename(restoring, f"{team}/y /b ")
