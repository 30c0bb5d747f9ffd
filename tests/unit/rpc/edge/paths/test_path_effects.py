"""What the review of a move reports. edge/paths/test_review.py compares that with real moves."""

from unittest import mock

import pytest
from support.bare_edge import STORAGE
from support.directories import add_issuer

from quorepo.cluster.state.machine.schema.policy_kinds import BINDING, CALLBACK, WEBHOOK
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.rpc.edge.access.restrictions import Transfer
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.paths.review import Effects, bounded
from quorepo.rpc.edge.paths.settings import PathChange, settings_in
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource
from quorepo.storage.errors import PermissionDenied, Rejected
from quorepo.v1.access_pb2 import Binding
from quorepo.v1.callback_pb2 import Callback
from quorepo.v1.repository_pb2 import RenameRepositoryRequest

OLD, NEW = "old/team/", "new/team/"
ADMIN = Identity("admin")
DAY_MS = 86_400_000


async def of_folder(node, identity=ADMIN, source=OLD, target=NEW):
    settings = await node.edge.replica.directory.many_rows(settings_in, source)
    reviews, change = node.edge.policy.path_reviews, PathChange(source, target)
    with node.request(identity):
        return await reviews.of_folder(identity, change, settings, source)


def add_webhook(node, owner, resource):
    record = node.edge.external.owners.record(owner, WEBHOOK, resource)
    stored = StoredWebhook(owner=record).SerializeToString()
    node.policy(WEBHOOK, resource.scopes[0], "hook", stored)


def bind(node, *paths):
    add_issuer(node, "ci", below=["/"])
    node.policy(BINDING, "/", "ci/b", Binding(name="b", repositories=paths).SerializeToString())


def tenant(node):
    """Returns a new admin of both parent folders."""
    user = node.user("admin", "old/")
    node.grant(user.user, "admin", "new/")
    return user


def test_losses_need_to_be_accepted_only_for_a_folder():
    request = RenameRepositoryRequest()
    Effects(PathChange("old/app", "new/app"), losses=["a loss"]).require_accepted(request)
    with pytest.raises(Rejected, match="a loss"):
        Effects(PathChange(OLD, NEW), losses=["a loss"]).require_accepted(request)


def test_only_the_first_twenty_effects_are_named_and_the_others_are_counted():
    assert bounded(["one"] * 20) == ["one"] * 20
    assert bounded(["one"] * 22) == ["one"] * 20 + ["and 2 more"]


async def test_expiry_that_has_passed_goes_along_with_a_rename_but_not_with_an_undeletion(node):
    app, reviews = node.create(f"{OLD}app"), node.edge.policy.path_reviews
    node.apply(STORAGE, set_end={"repository_id": app.repository_id, "end": {"in_ms": DAY_MS}})
    paths, later_ms = {app.repository_id: app.path}, reviews.directory.now_ms() + 2 * DAY_MS
    later = mock.patch.object(reviews.directory, "now_ms", return_value=later_ms)
    with later:
        assert await reviews.expiries(paths)

    node.delete(app)
    assert await reviews.expiries(paths, is_deleted=True)
    with later:
        assert not await reviews.expiries(paths, is_deleted=True)


# ---- roles and rules


async def test_callers_own_gain_of_a_role_needs_no_acceptance(node):
    user = node.user("admin", "new/")
    assert (await of_folder(node)).weaker == [f"{user.user} gains the role admin"]
    assert not (await of_folder(node, user)).weaker


async def test_only_a_global_admin_may_make_a_folder_public_by_a_move(node):
    user = tenant(node)
    node.grant("@dev", "read", "new/")
    assert (await of_folder(node, user)).weaker == ["@dev gains the role read"]

    node.grant(ANYONE, "read", "new/")
    assert f"{ANYONE} gains the role read" in (await of_folder(node)).weaker
    with pytest.raises(PermissionDenied, match="only an admin of '/'"):
        await of_folder(node, user)


async def test_rule_of_the_old_parent_is_replaced_only_by_one_of_the_same_pattern(node):
    node.rule("old/", "main", no_force=True)
    node.rule("new/", "topic", no_force=True)
    assert (await of_folder(node)).weaker == ["rule 'main' on 'old/' no longer applies"]

    node.rule("new/", "main", no_force=True)
    assert not (await of_folder(node)).weaker


# ---- tokens


@pytest.mark.parametrize(
    ("paths", "change"),
    [
        (["new/"], "gain"),
        ([f"{NEW}app"], "gain"),
        (["old/"], "lose"),
        (["old/", "new/"], ""),
        (["old/", OLD], ""),
        ([f"{OLD}app"], ""),
        ([f"{OLD}app", f"{NEW}app"], ""),
    ],
)
async def test_review_tells_whether_a_bindings_tokens_gain_or_lose_access(node, paths, change):
    bind(node, *paths)
    effects, message = await of_folder(node), f"the tokens of binding 'ci/b' {change} access"

    assert effects.weaker == [message] * (change == "gain")
    assert effects.notes == [message] * (change == "lose")
    assert not effects.losses


async def test_binding_moves_only_with_a_folder_that_a_global_admin_moves(node):
    app = node.create(f"{OLD}app")
    bind(node, app.path)
    [loss] = (await of_folder(node, tenant(node))).losses
    assert f"still names {app.path!r}" in loss

    transfer = Transfer(None, app, app._replace(path=f"{OLD}other"))
    with node.request(ADMIN):
        assert (await node.edge.policy.path_reviews.of_repository(ADMIN, transfer)).losses == [loss]


async def test_binding_of_a_parent_folder_is_not_reported_as_left_behind(node):
    bind(node, "old/")
    assert not (await of_folder(node, tenant(node))).losses


@pytest.mark.parametrize(("below", "is_lost"), [([OLD], True), ([OLD, "new/"], False)])
async def test_issuer_inside_the_folder_is_a_loss_unless_it_also_covers_the_new_path(
    node, below, is_lost
):
    add_issuer(node, below=below)
    losses = (await of_folder(node)).losses
    assert losses == ["issuer 'forge' stays, because its tokens name their own paths"] * is_lost


# ---- integrations


@pytest.mark.parametrize("authenticates", [True, False])
async def test_callback_of_the_new_parent_widens_access_only_if_it_logs_users_in(
    node, authenticates
):
    node.policy(CALLBACK, "new/", "", record_of(Callback(authenticates=authenticates), "secret"))
    weaker = (await of_folder(node)).weaker
    assert weaker == ["the users of the callback on 'new/' gain access"] * authenticates


async def test_leaving_a_parents_callback_needs_acceptance_but_leaving_its_webhook_is_a_note(node):
    node.policy(CALLBACK, "old/", "", record_of(Callback(), "secret"))
    add_webhook(node, node.user("admin"), Resource("old/"))
    effects = await of_folder(node)

    assert effects.weaker == ["the callback on 'old/' no longer applies"]
    assert effects.notes == ["the webhook of 'old/' () no longer applies"]


async def test_callback_without_an_owner_keeps_working_after_a_move(node):
    node.policy(CALLBACK, OLD, "", record_of(Callback(), "secret"))
    assert not (await of_folder(node)).warnings


@pytest.mark.parametrize(
    ("grants", "is_creator", "stops"),
    [
        ({"old/": "admin"}, False, True),
        ({"old/": "admin", OLD: "write"}, False, True),
        ({OLD: "admin"}, False, False),
        ({"/": "admin"}, False, False),
        ({"old/": "write"}, True, True),
        ({OLD: "write"}, True, False),
    ],
)
async def test_webhook_stops_unless_its_owner_stays_an_admin_after_the_move(
    node, grants, is_creator, stops
):
    app, owner = node.create(f"{OLD}app"), node.user()
    for scope, role in grants.items():
        node.grant(owner.user, role, scope)
    if is_creator:
        grant = {"subject": owner.user, "scope": app.repository_id, "role": "admin"}
        node.change_access(set_grant=grant | {"of_creator": True})
    add_webhook(node, owner, app)

    losses = (await of_folder(node)).losses
    assert ["is no longer an admin" in loss for loss in losses] == [True] * stops


@pytest.mark.parametrize("source", [OLD, "team/"])
async def test_webhook_whose_owner_moves_along_stops_if_the_new_parent_bans_webhooks(node, source):
    add_webhook(node, node.user("admin", source), Resource(source))
    node.rule("new/", "*", no_webhooks=True, set_from="/")

    [loss] = (await of_folder(node, source=source)).losses
    assert "allows webhooks only to admins of '/'" in loss


async def test_webhook_is_not_stopped_by_a_ban_at_the_target_that_the_move_replaces(node):
    add_webhook(node, node.user("admin", OLD), Resource(OLD))
    node.rule("old/crew/", "*", no_webhooks=True, set_from="/")

    assert not (await of_folder(node, target="old/crew/")).losses


async def test_webhook_of_the_old_parents_admin_stops_if_its_folder_moves_to_the_top(node):
    add_webhook(node, node.user("admin", "old/"), Resource(OLD))

    [loss] = (await of_folder(node, target="team/")).losses
    assert "is no longer an admin of 'team/'" in loss
