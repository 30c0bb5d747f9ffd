"""Setting a callback again checks no less than before, unless the request says so."""

import functools

import pytest

from quorepo import errors


@pytest.mark.parametrize(
    ("strict", "rest"),
    [
        ({"renames": True}, {}),
        ({"timeout_s": 30}, {"fail_open": True}),
        ({"remember_s": 1}, {"authenticates": True}),
    ],
)
def test_setting_a_callback_again_without_a_strict_setting_needs_the_replace_option(
    hook, admin, team, strict, rest
):
    set_again = functools.partial(hook.set, timeout_s=None, **rest)
    set_again(**strict)
    before = list(admin.callbacks.list(team))
    with pytest.raises(errors.ApiError, match=next(iter(strict))) as refusal:
        set_again()
    assert refusal.value.metadata["needs_field"] == "replace"
    assert list(admin.callbacks.list(team)) == before

    set_again(replace=True)
    assert list(admin.callbacks.list(team)) != before


def test_setting_a_callback_again_without_a_lax_setting_needs_no_replace_option(hook):
    hook.set(fail_open=True, timeout_s=30, authenticates=True, remember_s=60)
    hook.set(timeout_s=None, authenticates=True)
