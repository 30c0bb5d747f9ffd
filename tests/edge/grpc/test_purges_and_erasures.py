"""What a purge or an erasure refuses, and what its dry run announces."""

from support.access import add_user
from support.edge import TOKEN
from support.load.operators import ADA

from quorepo.internal.v1.core_pb2 import GroupLag
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import FileAction
from quorepo.v1.repository_pb2 import PruneRepositoryRequest, PurgeRepositoryRequest


def refusal(api, token=TOKEN, **fields):
    request = PurgeRepositoryRequest(dry_run=True, **fields)
    return api.refused(api.repositories.PurgeRepository, request, token).info.reason


def test_purge_needs_either_the_id_or_the_path_of_a_deleted_repository(api, client, path):
    key = client.repositories.create(path).repository_id
    assert refusal(api, repository_id=key) == refusal(api, path=path) == "REPOSITORY_NOT_DELETED"
    assert refusal(api, repository_id="none") == refusal(api, path=f"{path}-not") == "NOT_FOUND"

    client.repositories.delete(path)
    assert refusal(api) == refusal(api, repository_id=key, path=path) == "INVALID_ARGUMENT"


def test_purge_lists_live_and_deleted_forks_to_a_root_admin_and_refuses_a_folder_admin(
    api, client, team
):
    path = client.repositories.create(f"{team}/app").path
    forks = {f"{team}-other/living": False, f"{team}-other/deleted": True}
    for fork in forks:
        client.repositories.fork(path, fork)
    for deleted in path, f"{team}-other/deleted":
        client.repositories.delete(deleted)

    plan = client.repositories.purge(path=path, dry_run=True)
    assert {fork.path: fork.deleted for fork in plan.forks} == forks
    assert refusal(api, add_user(api, "admin", f"{team}/").token, path=path) == "PERMISSION_DENIED"


def test_purge_by_path_on_a_lagging_node_fails_as_unavailable(api, client, path, monkeypatch):
    client.repositories.create(path)
    client.repositories.delete(path)
    monkeypatch.setattr(api.under_test.core, "lag", GroupLag(repository_ids=["*"]))
    assert refusal(api, path=path) == "UNAVAILABLE"


def test_erasure_dry_run_does_not_count_a_detached_heads_commit_as_lost(api, client, path):
    client.repositories.create(path, default_branch="main")
    for branch in "main", "detached", "lost":
        actions = [FileAction("write", branch, branch.encode())]
        client.operations.commit_files(path, branch, actions, message=branch, author=ADA)
    client.refs.set_head(path, oid=client.commits.get(path, "detached").oid)
    for branch in "detached", "lost":
        client.operations.delete_branch(path, branch)

    plan = client.repositories.erase(path, dry_run=True)
    assert (plan.unreachable_objects, plan.refs) == (3, ("refs/heads/lost",))

    next_page = PruneRepositoryRequest(path=path, erase=True, dry_run=True, forks_after="0")
    assert not client.call(next_page).erasure.unreachable_objects, "only the first page walks"


def test_finished_erasure_is_not_rerun_and_another_admin_cannot_reuse_its_id(api, client, path):
    client.repositories.create(path)
    other, commands = add_user(api, "admin", "/").token, api.under_test.core.commands
    request = PruneRepositoryRequest(path=path, erase=True, request_id=str(new_request_uuid()))
    client.call(request)
    commands.clear()
    client.call(request)
    assert commands == []

    request.unnamed_lfs_files = True
    assert api.refused(api.repositories.PruneRepository, request, other).info.reason == "REJECTED"
