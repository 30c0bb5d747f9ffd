"""`client.users` and `client.access`: what happens to secrets, also when answers are lost."""

import asyncio
import base64

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from support.access import unique
from support.edge import TOKEN

import quorepo
from quorepo import aio, errors
from quorepo.storage.errors import OutcomeUnknown, Unauthenticated

KEY = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
SSH = KEY.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
PEM = KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
PKCS8 = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
DER = KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
PRIVATE = {
    "pem": PKCS8,
    "utf-16": PKCS8.encode("utf-16"),
    "openssh": KEY.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
    "der": DER,
    "base64": base64.b64encode(DER),
    "after its public key": PEM + PKCS8,
    "as a comment": " ".join([SSH, *PKCS8.split()]),
}


@pytest.mark.parametrize("form", PRIVATE)
def test_a_private_key_is_neither_sent_nor_shown(client, form):
    for call in (
        lambda: client.users.add_key("alice", PRIVATE[form]),
        lambda: client.access.add_issuer("forge", [PEM, PRIVATE[form]], below="team/"),
    ):
        with pytest.raises(errors.InvalidArgument) as caught:
            call()
        assert not caught.value.was_sent
        assert base64.b64encode(DER).decode()[:20] not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_public_key_is_accepted_with_comments_crlf_and_other_encodings(client, encoding):
    def saved(text):
        return f"# mine\n\n  {text}\n".replace("\n", "\r\n").encode(encoding)

    user = client.users.add(unique("user")).user
    client.users.add_key(user, saved(f"{SSH} Zoë's laptop"))
    assert [key.label for key in client.users.get(user).keys] == ["Zoë's laptop"]
    client.users.remove(user)
    issuer = client.access.add_issuer(unique("forge"), saved(PEM), below="team/").issuer
    assert (issuer.public_keys, issuer.below) == ((PEM,), ("team/",))


def test_zero_ttl_or_empty_operations_are_refused_instead_of_defaulted(client):
    for call in (
        lambda: client.users.add("alice", ttl_s=0),
        lambda: client.access.mint_token("/", ttl_s=0),
        lambda: client.access.add_issuer("forge", PEM, below="/", operations=[]),
    ):
        with pytest.raises(errors.InvalidArgument, match="nothing was tried"):
            call()


def test_new_token_is_still_returned_after_lost_responses(api, client, endpoint, monkeypatch):
    core, failures = api.under_test.edge.base.core, []
    propose = core.propose

    async def without_answer(group, command, timeout_s):
        result = await propose(group, command, timeout_s)
        if failures and not command.change_access.HasField("note_use"):
            raise failures.pop(0)
        return result

    monkeypatch.setattr(core, "propose", without_answer)
    failures.append(OutcomeUnknown("the leader changed"))
    first = client.users.add(unique("user"))
    assert not failures
    failures += [OutcomeUnknown("the leader changed"), Unauthenticated("not now")]
    with pytest.raises(errors.OutcomeUnknown) as caught:
        client.users.create_token(first.user)
    second = client.users.create_token(first.user, request_id=caught.value.request_id)
    for made in (first, second):
        with quorepo.Client(endpoint, token=made.token) as own:
            assert {token.id for token in own.users.get(made.user).tokens} == {first.id, second.id}


async def test_asyncio_reads_all_pages_and_no_repr_shows_a_token(endpoint, path):
    names = sorted(unique("user") for _ in range(3))
    async with aio.Client(endpoint, token=TOKEN) as client:
        _repository, minted = await client.repositories.create_with_token(path)
        added = await asyncio.gather(*map(client.users.add, names))
        for name in names:
            await client.access.grant(name, "read", path)
            await client.users.add_to_group(names[0], name)
            await client.users.add_to_group(name, name)
        assert [grant.subject async for grant in client.access.list(path, page_size=1)] == names
        assert [user.name async for user in client.users.list(group=names[0], page_size=1)] == names
        assert [group.member_count async for group in client.users.groups(page_size=1)] == [3, 1, 1]
    for made in (minted, *added):
        assert made.token not in repr(made)
