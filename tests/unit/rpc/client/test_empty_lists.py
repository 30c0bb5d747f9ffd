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
    ],
)
def test_an_empty_list_is_not_sent(tmp_path, call):
    with (
        quorepo.Client(f"unix:{tmp_path}/nobody", token="unused") as client,
        pytest.raises(InvalidArgument, match="is empty: leave it out for all"),
    ):
        call(client)


@pytest.mark.filterwarnings("error")
def test_an_empty_list_of_pushers_gets_a_warning(tmp_path):
    with (
        quorepo.Client(f"unix:{tmp_path}/nobody", token="unused") as client,
        pytest.raises(UserWarning, match="all writers may push"),
    ):
        client.rules.set("app", "main", pushers=[])
