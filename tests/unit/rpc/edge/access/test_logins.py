"""Who gets in, and which credentials the forge and the login callbacks get to see."""

import base64
import hashlib
from unittest import mock

import jwt
import pytest
from support.directories import add_cache, add_issuer, add_token, cut_off, without_state
from support.edge import TOKEN

from quorepo.cluster.state.machine.schema.access import ID_BYTES
from quorepo.cluster.state.machine.schema.policy_kinds import BINDING, CALLBACK
from quorepo.rpc.common.tokens import TOKEN_PREFIX, token_digest
from quorepo.rpc.edge.access.guests import Credential, NoLoginCallback
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.request.rights import ANONYMOUS, ANYONE, Identity, Resource
from quorepo.storage.errors import PermissionDenied, QuorepoError, Unauthenticated, Unavailable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.v1.access_pb2 import Binding, MintOptions
from quorepo.v1.callback_pb2 import Callback

APP, CACHED = "team/app", "cache/app"
GUEST, ADMITTED = Identity("guest", "none"), Identity("admitted", "none")
FOREIGN = "Bearer a-token-of-the-forge"
LONG = "a-long-token-that-its-user-chose"
KEY = b"\0\0\0\x0bssh-ed25519 and the rest"


@pytest.fixture
def callbacks():
    return mock.AsyncMock(return_value=GUEST)


@pytest.fixture
def forge():
    return mock.AsyncMock(return_value=ADMITTED)


@pytest.fixture
def logins(new_node, callbacks, forge):
    """Stubs answer for the forge and the callbacks, and admit everybody."""
    edge = new_node.edge
    logins = Logins(
        edge.replica.directory,
        callbacks,
        mock.AsyncMock(),
        edge.replica.previews,
        edge.base.users_file,
    )
    logins.ask_forge = forge
    return logins


def basic(name, password):
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def add_login_callback(node):
    node.policy(CALLBACK, "/", "", record_of(Callback(authenticates=True), "secret"))


def add_sign_on(node):
    """Stores an issuer for single sign-on, whose people all read. Returns what signs for it."""
    sign = add_issuer(node, "sso", url="https://sso.invalid", client_id="us")
    binding = Binding(name="all", repositories=["/"], operations=["read"])
    node.policy(BINDING, "/", "sso/all", binding.SerializeToString())
    return sign


def remove_token(node, user, token):
    removal = {"user": user, "kind": "token", "id": token_digest(token)[:ID_BYTES]}
    node.change_access(remove_credential=removal)


async def refusal(login):
    with pytest.raises(QuorepoError) as caught:
        await login
    return caught.value


async def status(login):
    """git erases its stored password after 401, and only then."""
    return (await refusal(login)).http_status


# ---- users


@pytest.mark.parametrize("token", ["eyes-only", "v1.two.dots", "ey.süß.token"])
async def test_user_chosen_token_that_resembles_a_jwt_is_accepted(node, logins, token):
    user = node.user().user
    add_token(node, user, token)

    assert (await logins.by_header(f"Bearer {token}")).user == user


async def test_valid_token_with_an_unknown_auth_scheme_is_refused(logins):
    header = basic("git", TOKEN).replace("Basic", "Negotiate")

    assert await status(logins.by_header(header)) == 401


async def test_basic_auth_user_name_is_not_matched_against_stored_tokens(node, logins):
    user = node.user().user
    for token in ("git", "oauth2\n"):
        add_token(node, user, token)

    for name in ("git", "oauth2"):
        assert await status(logins.by_header(basic(name, "wrong"))) == 401


async def test_a_token_that_was_revoked_on_another_node_is_refused_at_once(node, logins):
    user = node.user().user
    add_token(node, user, LONG)
    identity = await logins.by_header(f"Bearer {LONG}")
    assert node.core.read_indexes == 0

    with node.elsewhere():
        remove_token(node, user, LONG)
    with node.overdue():
        assert await status(logins.by_header(f"Bearer {LONG}")) == 401
    with pytest.raises(Unauthenticated):
        logins.revalidate(identity)


async def test_the_first_user_of_a_cluster_logs_in_on_a_node_that_lags(new_node, logins):
    token = TOKEN_PREFIX + "first"
    credential = {"user": "ada", "kind": "token", "digest": token_digest(token)}
    with new_node.elsewhere():
        new_node.change_access(add_user={"token": credential})

    with new_node.overdue():
        assert (await logins.by_header(f"Bearer {token}")).user == "ada"


async def test_node_without_state_authenticates_only_the_users_file(logins):
    with without_state():
        assert (await logins.for_git(f"Bearer {TOKEN}", APP, "")).user == "admin"
        for header in ("", FOREIGN):
            assert await status(logins.for_git(header, APP, "")) == 401


async def test_unknown_quorepo_token_without_a_majority_is_unavailable_not_401(node, logins):
    user = node.user().user

    with cut_off(node):
        assert (await logins.by_header(f"Bearer {TOKEN_PREFIX}{user}")).user == user
        assert type(await refusal(logins.by_header(f"Bearer {TOKEN_PREFIX}new"))) is Unavailable
        assert await status(logins.by_header(FOREIGN)) == 401


async def test_refusal_of_an_unknown_token_has_its_id_for_the_audit_only_if_it_looks_like_ours(
    node, logins
):
    ours = f"{TOKEN_PREFIX}unknown"
    error = await refusal(logins.by_header(f"Bearer {ours}"))
    assert error.token_id == token_digest(ours)[:ID_BYTES].hex()

    assert type(await refusal(logins.by_header(FOREIGN))) is Unauthenticated


async def test_token_use_is_recorded_once_a_day(node, logins):
    identity = node.user()
    logins.revalidate(identity)
    assert logins.used == {identity.proof.value}

    logins.used.clear()
    node.core.ahead_ms = 60_000  # so midnight cannot fall between the record and the next use
    node.change_access(note_use={"digests": [identity.proof.value]})
    logins.revalidate(identity)
    assert not logins.used


async def test_sealed_folder_restricts_users_file_readers_but_not_admins(node, logins):
    users = {"admin": TOKEN, "monitor": TokenDigest.of(LONG, "read")}
    logins.users_file.users = FileUsers(users)
    assert (await logins.by_header(f"Bearer {LONG}")).reads_all

    add_cache(node, "cache/")
    assert not (await logins.by_header(f"Bearer {LONG}")).reads_all
    assert (await logins.by_header(f"Bearer {TOKEN}")).reads_all


# ---- signed tokens


async def test_external_jwt_may_be_scoped_by_repository_ids_alone_and_gets_no_expiry_warning(
    node, logins
):
    app, sign = node.create(APP), add_issuer(node)
    token = sign(repositories=None, repository_ids=[app.repository_id])

    identity = await logins.by_header(f"Bearer {token}")
    assert identity.is_within_limits("read", app)
    assert not identity.is_within_limits("read", Resource(APP, "another id"))
    assert not identity.warning


async def test_token_audience_must_match_exactly_and_not_as_a_substring(node, logins):
    sign = add_issuer(node)

    for audience in ("us", ["them", "us"]):
        assert (await logins.by_header(f"Bearer {sign(aud=audience)}")).user == "forge:ada"
    for audience in ("not-us", ["not-us"]):
        assert await status(logins.by_header(f"Bearer {sign(aud=audience)}")) == 401


async def test_revoking_a_subject_does_not_revoke_a_similarly_named_one(node, logins):
    sign = add_issuer(node)
    revoked, other = sign(sub="forge:ada"), sign(sub="ada")
    node.change_access(revoke_issued={"issuer": "forge", "sub": "forge:ada"})

    assert await status(logins.by_header(f"Bearer {revoked}")) == 401
    assert (await logins.by_header(f"Bearer {other}")).user == "forge:ada"


async def test_wrong_audience_error_reveals_the_audience_only_for_an_issuer_without_a_url(
    node, logins
):
    for sign, is_told in [(add_issuer(node), True), (add_sign_on(node), False)]:
        error = await refusal(logins.by_header(f"Bearer {sign(aud='them')}"))
        assert ("'us'" in error.message) == is_told


async def test_sign_on_token_gets_no_clock_skew_leeway(node, logins):
    now_s = node.edge.base.clock.now_ms() // 1000
    times = {"iat": now_s - 600, "exp": now_s - 1}

    assert await logins.by_header(f"Bearer {add_issuer(node)(**times)}")
    assert await status(logins.by_header(f"Bearer {add_sign_on(node)(**times)}")) == 401


async def test_azp_claim_is_required_only_with_several_audiences(node, logins):
    sign = add_sign_on(node)

    for claims in ({"aud": "us"}, {"aud": ["us"]}, {"aud": ["us", "them"], "azp": "us"}):
        assert (await logins.by_header(f"Bearer {sign(**claims)}")).user == "sso:ada"
    assert await status(logins.by_header(f"Bearer {sign(aud=['us', 'them'])}")) == 401


async def test_minted_token_is_invalid_once_its_parent_token_moves_to_another_user(node, logins):
    maker, heir = node.user("read").user, node.user("admin").user
    add_token(node, maker, LONG)
    identity = await logins.by_header(f"Bearer {LONG}")
    minting = await node.edge.policy.minter.prepare(identity, Resource("/"), MintOptions())
    minted = f"Bearer {minting.token(Resource('/')).token}"
    assert (await logins.by_header(minted)).account == maker

    remove_token(node, maker, LONG)
    add_token(node, heir, LONG)
    assert await status(logins.by_header(minted)) == 401


def test_guest_login_cannot_mint_tokens(logins):
    with pytest.raises(PermissionDenied):
        logins.inherited_claims(GUEST)


# ---- login callbacks


async def test_without_a_login_callback_there_are_no_guests(node, logins):
    assert await status(logins.by_header(FOREIGN, APP)) == 401
    assert await status(logins.by_key(KEY)) == 401


async def test_login_callback_receives_an_unknown_token_with_its_login_name(
    node, logins, callbacks
):
    add_login_callback(node)

    for header, credential in [
        (basic("ada", "secret"), Credential("secret", "ada")),
        (basic("secret", ""), Credential("secret")),
    ]:
        for repository in (APP, mock.AsyncMock(return_value=APP)):
            assert await logins.by_header(header, repository) == GUEST
            callbacks.assert_awaited_with(credential, APP)
    assert await logins.by_key(KEY) == GUEST


async def test_quorepo_and_forge_credentials_are_never_sent_to_a_login_callback(
    node, logins, callbacks
):
    add_login_callback(node)
    add_cache(node, "cache/")
    user = node.user().user
    add_token(node, user, LONG)
    key = {"user": user, "kind": "key", "digest": hashlib.sha256(KEY).digest()}
    node.change_access(add_credential=key)
    node.change_access(disable_user={"user": user, "disabled": True})

    for header, path in [
        (f"Bearer {TOKEN_PREFIX}unknown", APP),
        (f"Bearer {LONG}", APP),
        (FOREIGN, CACHED),
        (FOREIGN, ""),
    ]:
        assert await status(logins.by_header(header, path)) == 401
    assert await status(logins.by_key(KEY)) == 401
    callbacks.assert_not_awaited()


async def test_unverifiable_token_fetches_only_public_repositories(node, logins, callbacks):
    add_login_callback(node)
    callbacks.side_effect = NoLoginCallback("unknown token")
    node.grant(ANYONE, "read", node.create(APP))

    assert await logins.for_fetch(FOREIGN, APP) == ANONYMOUS
    assert await status(logins.for_fetch(FOREIGN, node.create("team/private").path)) == 401


async def test_lagging_node_gets_a_read_index_before_logging_a_guest_in_to_a_sealed_folder(
    node, logins
):
    assert await logins.by_sealed(Credential("secret"), APP) == GUEST
    assert node.core.read_indexes == 0

    with node.overdue():
        assert await logins.by_sealed(Credential("secret"), APP) == GUEST
    assert node.core.read_indexes == 1


# ---- caches


async def test_forge_is_asked_only_for_folders_where_it_decides_access(node, logins, forge):
    add_cache(node, "cache/")
    add_cache(node, "plain/", forge_decides=False)

    for header in (FOREIGN, ""):
        assert await logins.for_git(header, CACHED, "") == ADMITTED
    for path in ("plain/app", APP):
        assert await status(logins.for_git(FOREIGN, path, "")) == 401
    assert node.core.read_indexes == 0

    forge.return_value = None  # the folder was removed meanwhile
    assert await logins.for_git("", CACHED, "") == ANONYMOUS


async def test_quorepo_tokens_are_never_sent_to_the_forge(node, logins, forge):
    add_cache(node, "cache/")
    user, sign = node.user().user, add_issuer(node)
    for token in (LONG, "short", "from-a-file\n"):
        add_token(node, user, token)
    expired, minted = sign(exp=1), jwt.encode({"iss": "quorepo"}, jwt.Key.from_secret(b"x" * 32))

    for header, is_valid in [
        (f"Bearer {TOKEN}", True),
        (f"Bearer {LONG}", True),
        ("Bearer from-a-file", True),
        (basic("git", "short"), True),
        (basic("short", "short"), True),
        (basic("short", ""), True),
        (basic("short", "x-oauth-basic"), False),
        (basic(LONG, "anything"), False),
        (f"Bearer {TOKEN_PREFIX}revoked", False),
        (f"Bearer {expired}", False),
        (f"Bearer {minted}", False),
    ]:
        login = logins.for_git(header, CACHED, "")
        if is_valid:
            assert (await login).user in (user, "admin")
        else:
            assert await status(login) == 401
        forge.assert_not_awaited()

    preview = node.edge.replica.previews.new(CACHED, None, ObjectFormat.SHA1, {})
    with preview.token("callback") as token:
        assert (await logins.for_git(f"Bearer {token}", CACHED, "")).user == "callback"


async def test_foreign_credentials_are_sent_to_the_forge(node, logins):
    add_cache(node, "cache/")
    add_token(node, node.user().user, "jenkins")
    signed = jwt.encode({"iss": "another forge"}, jwt.Key.from_secret(b"x" * 32))

    for header in (basic("jenkins", "a-token-of-the-forge"), f"Bearer {signed}"):
        assert await logins.for_git(header, CACHED, "") == ADMITTED


async def test_a_token_from_another_node_does_not_go_to_the_forge(node, logins):
    add_cache(node, "cache/")
    user = node.user().user
    with node.elsewhere():
        add_token(node, user, LONG)

    with node.overdue():
        assert (await logins.for_git(f"Bearer {LONG}", CACHED, "")).user == user


async def test_cache_refuses_a_forge_token_with_403_so_that_git_keeps_it(node, logins, forge):
    add_cache(node, "cache/", "app")
    add_cache(node, "cache/plain/", forge_decides=False)
    node.mirror(node.create("left/app"), is_sealed=True)

    for login, words in [
        (lambda: logins.for_push(FOREIGN, CACHED), "accepts no pushes"),
        (lambda: logins.for_git(FOREIGN, "cache/plain/app", ""), "does not decide"),
        (lambda: logins.for_git(FOREIGN, "cache/other", ""), "does not follow"),
        (lambda: logins.for_git(FOREIGN, "left/app", ""), "no cache follows"),
        (lambda: logins.for_git(FOREIGN, "cache/plain/app\n", ""), "control"),
    ]:
        error = await refusal(login())
        assert (error.http_status, words in error.message) == (403, True), error.message

    for header, path in [(f"Bearer {TOKEN_PREFIX}old", CACHED), (FOREIGN, APP)]:
        assert await status(logins.for_push(header, path)) == 401
    with pytest.raises(Unauthenticated, match="no credential"):
        await logins.for_push("", CACHED)
    forge.assert_not_awaited()
