"""A list that came out empty never stands for everything."""

import pytest

import quorepo
from quorepo.errors import InvalidArgument
from quorepo.types import Revision


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.refs.restore("app", [], before=Revision(1, 1)),
        lambda client: next(client.repositories.bundle("app", refs=[])),
        lambda client: client.rules.set("app", "main", pushers=[]),
    ],
)
def test_empty_list_argument_is_refused_before_sending(tmp_path, call):
    with (
        quorepo.Client(f"unix:{tmp_path}/nobody", token="unused") as client,
        pytest.raises(InvalidArgument, match="is empty: leave it out for all"),
    ):
        call(client)
