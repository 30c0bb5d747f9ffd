"""How people may spell a moment in an address."""

import pytest

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.moments import normalize_address
from quorepo.storage.names import normalize_path


@pytest.mark.parametrize(
    "when",
    [
        "2030-01-31T14:00Z",
        "2030-01-31t14:00:00z/",
        "2030-01-31T14:00:00,000999999Z.git",
        "2030-01-31T15:00+01:00",
        "2030-01-31T15%3A00%2B0100",
        "2030-01-31 09:00:00-05",
        "20300131T1400Z",
    ],
)
def test_all_spellings_of_a_time_have_one_normal_form(when):
    normal = normalize_address(f"/team/app.git/at/{when}")
    assert normal == "team/app.git/at/2030-01-31T14:00:00.000Z" == normalize_address(normal)


@pytest.mark.parametrize(
    ("when", "cause"),
    [
        ("2030-01-31T14:00", "needs a zone"),
        ("2030-01-31", "needs an hour and a zone"),
        ("2030-02-31T14:00Z", "day .* range"),
        ("0001-01-01T00:00+01:00", "is no time"),
        ("2030-01-31T14:00.5Z", "is no moment"),
        ("1.42/main", "is no moment"),
        ("1." + "9" * 30, "is no moment"),
        ("\udcff\n", "is no moment"),
        ("", "is no moment"),
    ],
)
def test_invalid_timestamp_is_refused_with_its_cause(when, cause):
    with pytest.raises(InvalidArgument, match=cause):
        normalize_address(f"app.git/at/{when}")


def test_address_of_a_past_state_is_normalized_but_refused_as_a_writable_path():
    assert normalize_address("app.git/at/01.042") == "app.git/at/1.42"
    assert normalize_address("app/at/1.42.git") == "app/at/1.42"
    with pytest.raises(InvalidArgument, match="read-only"):
        normalize_path("app.git/at/1.42")
