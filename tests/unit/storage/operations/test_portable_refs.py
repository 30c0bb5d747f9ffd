"""Which names of branches and tags get a warning, and that it is short and harmless."""

import pytest

from quorepo.storage.operations.portable_refs import unportable_warning


def branches(*names):
    return [b"refs/heads/" + name.encode("utf-8", "surrogateescape") for name in names]


@pytest.mark.parametrize(
    "name", ['say-"last"', "a->b", "a<b", "a|b/c", "aux", "x/CON.txt", "com1/x", "v1./x", "a\udcff"]
)
def test_ref_name_invalid_on_windows_or_macos_gets_a_warning(name):
    assert unportable_warning(branches(name))
    assert not unportable_warning([b"refs/notes/" + branches(name)[0]]), "clones do not fetch it"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("fix/ABC-1", "fix/abc-1"),
        ("Feature/x", "feature/y"),
        ("DOCS/intro", "docs"),
        ("caf\u00e9", "cafe\u0301"),
        ("strasse", "stra\u00dfe"),
        ("a/" * 300 + "x", "a/" * 300 + "X"),
    ],
)
def test_refs_differing_only_in_case_or_unicode_form_get_a_warning_if_one_of_them_is_new(
    one, other
):
    assert unportable_warning(branches(one), branches(other))
    assert unportable_warning(branches(other), branches(one, other))
    assert unportable_warning(branches(one, other))
    assert not unportable_warning(branches("new"), branches(one, other))


def test_ordinary_names_get_no_warning():
    names = branches("main", "Fix/a", "Fix/B", "auxiliary", "x.con", "v1.2", "caf\u00e9", "cafe")
    assert not unportable_warning([*names, b"refs/tags/Main"], names)


def test_warning_names_both_colliding_refs():
    assert unportable_warning(branches("Caf\u00e9/x"), branches("cafe\u0301/y")) == (
        "fetches on macOS or Windows can fail or mix up refs: 'refs/heads/Caf\\xe9/x' (it differs "
        "from 'refs/heads/cafe\\u0301/y' in case or Unicode normalization); rename such refs"
    )


def test_the_warning_is_short_and_printable():
    hostile = "\u202e\x9b\udcff" * 300
    warning = unportable_warning(branches(*(f"{hostile}<{n}" for n in range(100))))
    assert warning.isascii()
    assert warning.isprintable()
    assert len(warning) < 1000
    assert "and 97 more" in warning
