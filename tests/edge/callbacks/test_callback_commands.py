"""Setting, listing and removing callbacks, by CLI and client."""

import json
import logging

import pytest
from support.access import add_user
from support.callbacks import SECRET, YES
from support.cli import runner
from support.edge import TOKEN

from quorepo import errors


def test_the_commands_never_show_the_secret(edge, hook, push, team, app, tmp_path, caplog):
    caplog.set_level(logging.DEBUG)
    shown = []

    def run(*arguments, fails=False):
        quorepo = runner(tmp_path, edge.config.listen.grpc)
        result = quorepo("access", "callback", *arguments, QUOREPO_TOKEN=TOKEN)
        assert bool(result.exit_code) == fails, result.stderr
        shown.append(result.stdout + result.stderr)
        return result.stdout

    push("main")
    (tmp_path / "secret").write_text(SECRET + "\n")
    run("set", app, hook.url, "--secret-file", SECRET, fails=True)
    run("set", app, hook.url, f"--secret-file={tmp_path}/secret", "--answer-within=1m")
    push("main:next")
    assert app in [asked["path"] for asked in hook.asked]
    defaults = {"fail_open": False, "authenticates": False, "remember_s": 5, "renames": False}
    defaults |= {"owner": "admin", "problem": ""}
    listed = json.loads(run("list", app, "-o", "json"))
    assert listed == [{"path": app, "url": hook.url, "timeout_s": 60, **defaults}]
    assert team in run("list")
    run("remove", app)
    run("remove", app, fails=True)
    assert SECRET not in str([shown, [vars(record) for record in caplog.records]])


def test_rule_can_name_callback_authenticated_users_as_pushers(hook, admin, team, push):
    hook.set(authenticates=True)
    login = {"operations": ["write"]}
    hook.answer = lambda asked: YES | (login | {"user": asked["token"]} if "login" in asked else {})
    push("main")
    assert admin.rules.set(team, "*", pushers=f"/{team}:ann").warnings == ()
    push("main:a", token="ann")
    assert "by this user" in push("main:b", token="bob", check=False).stderr
    admin.rules.set(team, "*", pushers=f"{team}:*")
    push("main:b", token="bob")
    assert "by this user" in push("main:c", check=False).stderr


def test_a_callback_of_one_repository_follows_a_rename(hook, admin, team, app):
    admin.repositories.create(app)
    admin.callbacks.set(app, hook.url, secret=SECRET)
    admin.repositories.rename(app, f"{team}moved")
    listed = admin.callbacks.list(team, page_size=1)
    assert sorted(callback.path for callback in listed) == [team, f"{team}moved"]


def test_only_an_admin_of_everything_lets_a_callback_see_tokens(api, hook, client_of, team):
    with client_of(add_user(api, "admin", team).token) as lead:
        lead.callbacks.set(team, hook.url, secret=SECRET)
        hook.set(authenticates=True)
        for call in (
            lambda: lead.callbacks.set(f"{team}sub/", hook.url, secret=SECRET, authenticates=True),
            lambda: lead.callbacks.set(team, hook.url, secret=SECRET),
            lambda: lead.callbacks.remove(team),
            lambda: lead.callbacks.set("/", hook.url, secret=SECRET),
            lambda: list(lead.callbacks.list()),
        ):
            with pytest.raises(errors.PermissionDenied):
                call()


def test_wrong_settings_are_refused(edge, hook, admin, app, monkeypatch):
    admin.repositories.create(app)
    for wrong in (
        {"url": hook.url.replace("http", "ftp")},
        {"url": hook.url.replace("//", "//user:password@")},
        {"url": f"{hook.url}?secret=1"},
        {"secret": "short"},
        {"timeout_s": 61},
        {"remember_s": float("nan")},
        {"authenticates": True},
    ):
        with pytest.raises(errors.InvalidArgument):
            admin.callbacks.set(app, **{"url": hook.url, "secret": SECRET, **wrong})
    monkeypatch.setitem(edge.config.callbacks.__dict__, "allow_http", False)
    with pytest.raises(errors.InvalidArgument, match="https only"):
        hook.set()
