"""One review decides every change of a path: no protection ends unless the caller accepts that."""

import contextlib
import dataclasses
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.access import add_user, can_fetch, push_tag, unique
from support.callbacks import NO, SECRET, YES, serving_hook
from support.edge import TOKEN
from support.git import ENVIRONMENT
from support.grpc_api import serving_api
from support.levels import starting_at
from support.moves import OPEN, bind
from support.pasting import block_with, paste

import quorepo
from quorepo import errors
from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.rpc.cli.repo.deleted import undelete


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """The upgrade is not finished, because each refusal needs its way out during a hold too."""
    folder = tmp_path_factory.mktemp("node") / "data"
    with starting_at(BASE_LEVEL), serving_api(folder, callbacks=OPEN) as api:
        yield api


@pytest.fixture(scope="module")
def refusing():
    with serving_hook() as hook:
        hook.answer = lambda asked: YES if asked["user"] == "admin" else NO
        yield hook.url


@dataclasses.dataclass
class Site:
    """`top` contains `old` and `new`, and the repository lies in `old`, in the folder `team/`."""

    api: object
    client: quorepo.Client
    callback_url: str

    def __post_init__(self):
        self.top = unique("top") + "/"
        self.old, self.new = f"{self.top}old/", f"{self.top}new/"
        self.user = add_user(self.api)
        self.path = f"{self.old}team/app"
        self.key = self.client.repositories.create(self.path).repository_id
        assert push_tag(self.api, self.path)[0]

    def grant(self, role, path, subject=""):
        self.client.access.grant(subject or self.user.user, role, path)

    def abilities(self):
        """Returns what can be done with the repository, or happens to it."""
        [path] = self.api.under_test.edge.replica.directory.paths_of(self.key)
        found = {
            "public": can_fetch(self.api, path, ""),
            "read": can_fetch(self.api, path, self.user.token),
            "push": push_tag(self.api, path, self.user.token)[0],
            "grow": self._can_grow(path),
            "expire": self.client.repositories.get(path).expire_time,
        }
        return {name for name, is_able in found.items() if is_able}

    def _can_grow(self, path):
        with contextlib.suppress(errors.PermissionDenied):
            return self.client.repositories.create(unique(path))


@pytest.fixture
def site(api, client, refusing):
    return Site(api, client, refusing)


def rename(site, parent, **options):
    return site.client.repositories.rename(site.path, f"{parent}crew/app", **options).warnings


def move_folder(site, parent, **options):
    return site.client.repositories.rename(f"{site.old}team/", f"{parent}crew/", **options).warnings


def undelete_elsewhere(site, parent, **options):
    repositories, warnings = site.client.repositories, []
    repositories.delete(site.path)
    try:
        repositories.undelete(site.key, f"{parent}crew/app", on_warning=warnings.append, **options)
    except errors.ApiError:
        repositories.undelete(site.key)
        raise
    return warnings


MOVES = pytest.mark.parametrize("move", [rename, move_folder, undelete_elsewhere])


def lowered_role(site, at):
    site.grant("write", site.top)
    site.grant("read", at)


def none(site, at):
    site.grant("read", site.top)
    site.grant("none", at)


def private(site, at):
    site.grant("read", site.top, "@anyone")
    site.grant("none", at, "@anyone")


def rule(site, at):
    site.grant("write", site.top)
    site.client.rules.set(at, "*", pushers=["admin"])


def quota(site, at):
    site.client.rules.set(at, "*", max_repositories=1)


def callback(site, at):
    site.grant("write", site.top)
    site.client.callbacks.set(at, site.callback_url, secret=SECRET)


# Each setting, with what it prevents.
PROTECTIONS = {
    lowered_role: {"push"},
    none: {"read"},
    private: {"public", "read"},
    rule: {"push"},
    quota: {"grow"},
    callback: {"push"},
}


@MOVES
@pytest.mark.parametrize("protect", PROTECTIONS)
def test_move_out_of_a_parents_protection_requires_allow_weaker(site, move, protect):
    protect(site, site.old)
    before = site.abilities()
    assert before.isdisjoint(PROTECTIONS[protect])

    if protect in (none, private) and move is not move_folder:  # it gets its own `none`
        move(site, site.new)
        assert site.abilities() == before
        return

    with pytest.raises(errors.ApiError) as refused:
        move(site, site.new)
    assert refused.value.metadata["needs_field"] == "allow_weaker"
    assert site.client.repositories.exists(site.path)
    assert site.abilities() == before

    assert move(site, site.new, allow_weaker=True)
    assert site.abilities() == before | PROTECTIONS[protect]


@MOVES
@pytest.mark.parametrize("protect", PROTECTIONS)
def test_move_within_the_same_protected_parent_needs_no_allow_weaker(site, move, protect):
    protect(site, site.old)
    before = site.abilities()
    move(site, site.old)
    assert site.abilities() == before


@pytest.mark.parametrize(
    ("move", "protect"),
    [(move_folder, one) for one in PROTECTIONS]
    + [
        (move, one)
        for move in (rename, undelete_elsewhere)
        for one in PROTECTIONS
        if one is not quota
    ],
)
def test_protection_set_on_the_moved_path_moves_with_it(site, move, protect):
    protect(site, f"{site.old}team/" if move is move_folder else site.path)
    before = site.abilities()
    assert before.isdisjoint(PROTECTIONS[protect])
    move(site, site.new)
    assert site.abilities() == before


@MOVES
@pytest.mark.parametrize(("subject", "gained"), [("", {"read"}), ("@anyone", {"read", "public"})])
def test_move_that_gains_a_grant_of_the_new_parent_requires_allow_weaker(
    site, move, subject, gained
):
    for number in range(101 * (move is rename and not subject)):  # more than a fork compares
        site.grant("none", site.new, f"@group-{number}")
    site.grant("read", site.new, subject)
    with pytest.raises(errors.ApiError, match=f"{subject or site.user.user} gains the role read"):
        move(site, site.new)
    assert site.abilities() == {"grow"}

    move(site, site.new, allow_weaker=True)
    assert site.abilities() == {"grow", *gained}


@MOVES
def test_move_of_an_expiring_repository_is_refused_without_the_keep_expiry_option(site, move):
    site.client.repositories.expire(site.path, 3600)
    with pytest.raises(errors.ApiError) as refused:
        move(site, site.old, allow_weaker=True)
    assert refused.value.metadata["needs_field"] == "keep_expiry"

    move(site, site.old, keep_expiry=True)
    assert "expire" in site.abilities()


@MOVES
def test_move_into_the_scope_of_a_token_binding_requires_allow_weaker(site, move):
    bind(site.api, f"{site.old}crew/app")
    with pytest.raises(errors.ApiError, match=r"tokens of binding .* gain access"):
        move(site, site.old)
    move(site, site.old, allow_weaker=True)


@MOVES
def test_move_that_would_disable_the_repositorys_callback_requires_allow_weaker(
    site, endpoint, move
):
    with quorepo.Client(endpoint, token=add_user(site.api, "admin", site.old).token) as owner:
        owner.callbacks.set(site.path, site.callback_url, secret=SECRET, fail_open=True)
    with pytest.raises(errors.ApiError, match=r"callback .* stops.* --allow-weaker"):
        move(site, site.new)


def test_creator_may_pass_allow_weaker_but_is_not_told_who_gains_access(site, endpoint):
    creator = add_user(site.api, "write", site.top)
    site.grant("read", site.new)
    binding_of = f"{site.new}mine"
    bind(site.api, binding_of)
    with quorepo.Client(endpoint, token=creator.token) as own:
        own.repositories.create(f"{site.old}mine")
        with pytest.raises(errors.ApiError, match="others gain access") as refused:
            own.repositories.rename(f"{site.old}mine", binding_of)
        assert site.user.user not in str(refused.value)
        assert "binding" not in str(refused.value)

        own.repositories.rename(f"{site.old}mine", binding_of, allow_weaker=True)
    assert can_fetch(site.api, binding_of, site.user.token)


def test_refused_rename_asks_no_callback(site):
    site.grant("read", site.new)
    with serving_hook() as hook:
        site.client.callbacks.set(site.top, hook.url, secret=SECRET, renames=True)
        with pytest.raises(errors.ApiError, match="--allow-weaker"):
            rename(site, site.new)
        assert not hook.asked


def test_grant_added_during_the_callback_makes_the_rename_fail(site):
    with serving_hook() as hook:
        site.client.callbacks.set(site.top, hook.url, secret=SECRET, renames=True)
        hook.answer = lambda asked: site.grant("read", site.new) or YES
        with pytest.raises(errors.ApiError, match="--allow-weaker"):
            rename(site, site.new)


def test_final_rename_of_a_restore_needs_no_allow_weaker(site):
    unfinished = f"{site.old}.restoring-{'a' * 12}-{'b' * 12}"
    site.client.repositories.create(unfinished)
    bind(site.api, f"{site.old}restored")
    [warning] = site.client.repositories.rename(unfinished, f"{site.old}restored").warnings
    assert "binding" in warning


def test_undelete_command_accepts_allow_weaker(site, endpoint):
    site.grant("read", site.new)
    site.client.repositories.delete(site.path)
    environment = {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
    for options, code in ([], 1), (["--allow-weaker"], 0):
        arguments = [site.key, "--to", f"{site.new}app", *options]
        assert CliRunner().invoke(undelete, arguments, env=environment).exit_code == code


@pytest.mark.parametrize("page", ["security.md", "tier.md"])
def test_documented_repository_replacement_works_on_a_path_with_a_token_binding(
    site, endpoint, work, page
):
    bind(site.api, site.path)
    work.commit("first")
    lines = block_with(f"docs/{page}", "repo delete").replace("team/app", site.path).splitlines()
    # This edge has no backup, and the page lets a repository without LFS files omit that line.
    block = "\n".join(line for line in lines if "backup" not in line and "lfs push" not in line)
    environment = {
        **ENVIRONMENT,
        "PATH": f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}",
        "QUOREPO_ENDPOINT": endpoint,
        "QUOREPO_TOKEN": TOKEN,
        "NEW_URL": site.api.under_test.url(f"{site.path}-new"),
    }

    confirmed = block.replace(f"delete {site.path} &&", f"delete {site.path} --yes &&")
    done = paste(confirmed.removesuffix(" &&"), work.path, environment)

    assert done.returncode == 0, done.stderr
    assert site.client.repositories.get(site.path).repository_id != site.key


def test_documented_commands_move_an_expiring_fork_to_a_team_folder_and_clear_its_expiry(
    site, endpoint, tmp_path
):
    fork, promoted = f"{site.old}task-9", f"{site.new}service"
    site.client.repositories.fork(site.path, fork, expires_in_s=7200)
    site.grant("write", site.new)
    block = block_with("docs/api.md", "--allow-weaker")
    block = block.replace("agents/task-9", fork).replace("team/service", promoted)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}",
        "QUOREPO_ENDPOINT": endpoint,
        "QUOREPO_TOKEN": TOKEN,
    }

    assert paste(block, tmp_path, environment).returncode == 0
    assert site.client.repositories.get(promoted).expire_time is None
    assert push_tag(site.api, promoted, site.user.token)[0]
