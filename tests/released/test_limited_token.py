"""A node of the last release refuses a token that is limited to refs, though it has the key."""

import jwt
import pytest

import quorepo
from quorepo import errors
from quorepo.cluster.state.machine.lookups.access import signing_key
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge.access.signed_tokens import Minted, check_minted, sign
from quorepo.storage.disk.layout import GroupLayout
from released.mixed import MixedDemo
from released.program import RELEASES, provide

pytestmark = pytest.mark.system


def test_a_released_node_refuses_a_limited_token(pytestconfig, tmp_path):
    release = next(release for release in RELEASES if release.version == "0.4.0")
    program = provide(release, pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", program, nodes=1) as demo, demo.client("n1") as admin:
        _, minted = admin.repositories.create_with_token("app", write=True)
        reader = StateReader(GroupLayout(demo.nodes["n1"].data_dir, 0))
        [key] = reader.read(signing_key)
        reader.close()
        claims = jwt.decode(minted.token, options={"verify_signature": False})

        def read():
            token = sign(Minted.model_validate(claims), key)
            assert check_minted(token.encode(), (key,))
            with quorepo.Client(demo.nodes["n1"].grpc, token=token) as client:
                client.repositories.get("app")

        read()
        claims["reach"][0]["refs"] = [{"pattern": "agent/*"}]
        with pytest.raises(errors.Unauthenticated):
            read()
