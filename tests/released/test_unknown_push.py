"""The last release's client, which its restores push with, sees an uncertain push as uncertain."""

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.raw_http import ZERO, blob_entry, blob_id, commands, pack

from released.program import RELEASES

PUSH = """
import pathlib, sys, quorepo
try:
    with quorepo.Client(sys.argv[1]) as client:
        print(b"".join(client.transfers.receive_pack("team/app", pathlib.Path(sys.argv[2]))))
except quorepo.errors.OutcomeUnknown:
    print("unknown")
"""


@pytest.mark.parametrize("release", RELEASES[-1:], ids=["newest"], indirect=True)
def test_push_with_an_unknown_outcome_raises_in_the_last_releases_python_client(released, tmp_path):
    body = tmp_path / "push"
    create = commands(f"{ZERO} {blob_id(b'a')} refs/tags/a", capabilities="report-status")
    body.write_bytes(create + pack(blob_entry(b"a")))

    with serving_api(tmp_path / "data") as api:
        api.under_test.core.transactions_lost = 1
        endpoint = str(api.under_test.edge.config.listen.grpc)
        done = released.run("-c", PUSH, endpoint, str(body), QUOREPO_TOKEN=TOKEN)

    assert done.stdout == "unknown\n"
