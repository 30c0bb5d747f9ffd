"""docs/login.md and `quorepo login`, with a node as `init` sets it up, git and a real provider."""

import contextlib
import json
import os
import pty
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import release_files
from support.demo import free_base_port
from support.edge import free_ports
from support.git import ENVIRONMENT
from support.git_lfs import with_git_lfs
from support.pasting import ROOT, block_with, shell_blocks
from support.sso.provider import running_provider
from support.waiting import PATIENCE_S, eventually, listens

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.options import resolve_settings
from quorepo.rpc.cli.common.saved_login import FILE_NAME, load_login

pytestmark = pytest.mark.system


class Person:
    """A user with a home folder and a shell."""

    def __init__(self, home, **environment):
        self.home = home
        home.mkdir()
        self.environment = {**ENVIRONMENT, **environment, "HOME": str(home)}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{self.environment['PATH']}"
        del self.environment["GIT_CONFIG_GLOBAL"]

    def run(self, script, code=0, **dialog):
        """Returns a script's output. With `dialog`, it runs at a terminal: each key is a word of a
        prompt, and its value is the reply, or a function that gets the prompt's last word."""
        keyboard, terminal = pty.openpty()
        with subprocess.Popen(
            ["timeout", str(2 * PATIENCE_S), "bash", "-ec", script],
            cwd=self.home,
            env=self.environment,
            stdin=terminal if dialog else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as shell:
            output = ""
            for word, reply in dialog.items():
                start = len(output)
                while not re.search(rf"\b{word}\b.*(: |\n)", output[start:]):
                    character = shell.stdout.read(1)
                    assert character, output
                    output += character
                if callable(reply):
                    reply(output.split()[-1])
                else:
                    os.write(keyboard, f"{reply}\n".encode())
            output += shell.stdout.read()
        os.close(keyboard)
        os.close(terminal)
        assert shell.returncode == code, output
        return output

    def login_files(self):
        return list(self.home.glob(".config/quorepo/logins/*/*"))

    def make_refresh_due(self):
        [path] = self.home.rglob(FILE_NAME)
        login = load_login(path)
        login.refresh_s = 0
        login.save(path)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    admin, port = Person(tmp_path_factory.mktemp("site") / "admin"), free_base_port(1)
    admin.run(f"quorepo init node --bootstrap --name n1 --advertise localhost --base-port {port}")
    config, ca = admin.home / "node/quorepo.toml", admin.home / "node/tls/ca.pem"
    local = config.read_text().replace("[::]", "127.0.0.1")
    config.write_text(f"{local}\n[callbacks]\nallow_http = true\nallow_private = true\n")
    argv = [sys.executable, "-m", "quorepo", "serve", "--config", config]
    with (admin.home / "log").open("w") as log, subprocess.Popen(argv, stderr=log) as node:
        try:
            eventually(lambda: listens(f"127.0.0.1:{port + 1}"))
            admin.run(f"""
                quorepo context add prod --endpoint localhost:{port + 1} --ca-file {ca} \
                    --token-file node/secrets/admin-token
                quorepo node wait n1
                quorepo repo create team/app
                quorepo user add alice > token
                quorepo access grant alice write team/""")
            shown = json.loads(admin.run(f"quorepo certificate show --config {config} -o json"))
            [fingerprint] = [one["fingerprint"] for one in shown if one["use"] == "CA"]
            url, token = f"https://localhost:{port}", admin.home / "token"
            yield SimpleNamespace(
                admin=admin, port=port, url=url, ca=ca, fingerprint=fingerprint, token=token
            )
        finally:
            node.terminate()


@pytest.fixture
def person(tmp_path):
    return Person(tmp_path / "o'neil (home)")


@contextlib.contextmanager
def single_sign_on(site, **options):
    with running_provider(**options) as provider:
        provider.set_person("8f14", email="bo@example.com", groups=["developers"])
        site.admin.run(f"""
            quorepo access issuer add sso --url {provider.url} --client-id {provider.client_id} \
                --name-claim email
            quorepo access issuer bind sso team --claim groups=developers --repository team/ \
                --operation write""")
        try:
            yield provider
        finally:
            site.admin.run("quorepo access issuer remove sso")


def page(site):
    blocks = [text for heading, text in shell_blocks("docs/login.md") if heading.startswith("With")]
    return [text.replace("https://git.example.com", site.url) for text in blocks]


def test_documented_login_works_with_a_token(site, person):
    log_in, look_around, _, _ = page(site)
    token = site.token.read_text().strip()
    output = person.run(log_in, gave="y", Token=token, Set="")
    assert site.fingerprint in output
    assert token not in output
    assert {path.stat().st_mode & 0o777 for path in person.login_files()} == {0o600}
    assert f"alice at {site.url}" in person.run(look_around)
    assert person.login_files() == []
    person.run("git -C app fetch", 128)


def test_documented_login_works_with_plain_git(site, person):
    _, _, trust, clone = page(site)
    (person.home / "typist").write_text(f"#!/bin/sh\ncat {site.token}\n")
    person.run(f"cp {site.ca} quorepo-ca.pem; chmod +x typist")
    person.run(f"export GIT_ASKPASS=~/typist\n{trust}{clone}")


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """The installers, and a git URL and a wheel of quorepo. This needs the package index."""
    folder, run = tmp_path_factory.mktemp("sources"), release_files.run
    release_files.commit_tracked_files(folder / "checkout")
    run(sys.executable, "-m", "venv", "tools", cwd=folder)
    pip = folder / "tools/bin/pip"
    run(pip, "install", "-c", ROOT / ".ci/tools-lock.txt", "uv", "pipx", "setuptools", cwd=folder)
    run(pip, "wheel", "--no-deps", "--no-build-isolation", "./checkout", cwd=folder)
    [wheel] = folder.glob("*.whl")
    return {"tools": pip.parent, "git": f"git+file://{folder}/checkout", "wheel": str(wheel)}


@pytest.mark.parametrize("source", ["git", "wheel"])
@pytest.mark.parametrize("installer", ["uv tool install", "pipx install"])
def test_command_installed_with_one_line_logs_in_and_pushes(
    site, sources, tmp_path, installer, source
):
    line = block_with("docs/login.md", "uv tool install").strip()
    assert line in block_with("docs/deployment.md", "uv tool install").replace(" --quiet", "")
    line = line.replace("uv tool install", installer)
    line = line.replace("3.14", "{}.{}".format(*sys.version_info))
    line = re.sub(r"git\+\S+", sources[source], line)

    person, programs = Person(tmp_path / "home"), tmp_path / "bin"
    locks = f"{ROOT}/deploy/lock.txt {ROOT}/.ci/tools-lock.txt"
    settings = f"""
        export PATH={Path(sys.executable).parent}:$PATH UV_PYTHON_DOWNLOADS=never
        export {{UV_TOOL_DIR,PIPX_HOME,PIPX_MAN_DIR}}={tmp_path}/tools
        export {{UV_TOOL,PIPX}}_BIN_DIR={programs} {{UV,PIP}}_{{,BUILD_}}CONSTRAINT='{locks}'
        export PIPX_DEFAULT_BACKEND=pip PIP_COMPILE=false
    """
    release_files.run("bash", "-ec", f"{settings}{sources['tools']}/{line}", cwd=tmp_path)

    person.run(f"""
        {programs}/quorepo login {site.url} --git --ca-file {site.ca} < {site.token}
        grep -rq {tmp_path}/tools .config/quorepo/logins
        git init -q -b main app && git -C app commit -q --allow-empty -m first
        git -C app push {site.url}/team/app main:{installer.split()[0]}-{source}""")


def test_a_refused_ca_or_token_saves_nothing(site, person):
    login = f"quorepo login {site.url} --git"
    assert "--ca-fingerprint" in person.run(f"{login} < {site.token}", 5)
    assert "Token" not in person.run(login, 5, gave="")
    assert "wrong" in person.run(f"{login} --ca-fingerprint {'0' * 64} < {site.token}", 5)
    assert "refused the token" in person.run(f"echo wrong | {login} --ca-file {site.ca}", 1)
    assert list(person.home.iterdir()) == []


def test_git_and_lfs_are_set_up_for_one_url_and_logout_undoes_it(site, tmp_path):
    person = Person(tmp_path / "home (2)", **with_git_lfs())
    stored = f"https://x:stale@localhost%3a{site.port}\nhttps://x:other@other.invalid\n"
    own = "[include]\n\tpath = more\n[credential]\n\thelper = store\n"
    (person.home / ".git-credentials").write_text(stored)
    (person.home / ".gitconfig").write_text(own)
    person.run(f"quorepo context add old --endpoint localhost:{site.port + 1}")
    contexts = person.run("cat .config/quorepo/contexts.json")

    api = f"localhost:{site.port + 1}"
    person.run(f"quorepo login {api} --ca-fingerprint {site.fingerprint.upper()} < {site.token}")
    assert (person.home / ".gitconfig").read_text() == own  # no consent yet
    for consent in ("--git", ""):
        person.run(f"quorepo login {site.url}/team/app.git {consent} < {site.token}")
    person.run(f"""
        quorepo repo create team/large
        git init --object-format=sha1 -b main work; cd work; git lfs track '*.bin'
        echo large > a.bin; git add .; git commit -m first
        (mkdir json; cd json; echo 'raise SystemExit(1)' > __init__.py)  # not for the helper
        git push {site.url}/team/large main
        git clone {site.url}/team/large copy; cmp a.bin copy/a.bin""")
    assert "password=other" in person.run("echo url=https://other.invalid | git credential fill")
    person.run(f"echo url=https://{api} | git credential fill", 128)
    person.run(f"git config --get-urlmatch http.sslCAInfo https://{api}", 1)
    assert "quorepo logout" in person.run("quorepo context remove localhost", 1)

    person.run("quorepo logout")
    assert "not made by" in person.run("quorepo logout", 1)
    assert (person.home / ".gitconfig").read_text() == own
    assert (person.home / ".git-credentials").read_text() == stored
    assert person.run("cat .config/quorepo/contexts.json") == contexts


def test_login_for_git_works_when_the_api_port_is_unreachable(site, person):
    options = f"--git --ca-file {site.ca} --endpoint 127.0.0.1:{free_ports(1)[0]}"
    assert "only git will work" in person.run(f"quorepo login {site.url} {options} < {site.token}")
    person.run(f"git clone {site.url}/team/app")
    again = person.run(f"quorepo login {site.url} < {site.token}")
    assert options.split()[-1] in again  # the endpoint was kept


@pytest.mark.parametrize("platform", ["win32", "darwin"])
def test_login_does_not_prompt_if_the_system_trusts_the_ca(site, person, platform):
    simulation = {"PYTHONPATH": str(ROOT / "tests/support/laptop"), "SIMULATED_PLATFORM": platform}
    person.environment |= {"SSL_CERT_FILE": str(site.ca), **simulation}
    person.run(f"quorepo login {site.url} --git < {site.token}")
    person.run(f"git config --get-urlmatch http.sslCAInfo {site.url}", 1)
    assert "alice at" in person.run("quorepo whoami; quorepo logout")


def test_concurrent_processes_refresh_a_single_sign_on_token_only_once(site, person, monkeypatch):
    log_in, look_around, _, _ = page(site)
    with single_sign_on(site) as provider:
        assert "access_denied" in person.run(log_in, 1, gave="y", Open=provider.deny)
        person.run(log_in, gave="y", Open=lambda code: provider.approve(code, "8f14"), Set="y")
        scripts = [*["git -C app ls-remote"] * 8, "quorepo whoami"]
        for count in (1, 2):
            person.make_refresh_due()
            with ThreadPoolExecutor(len(scripts)) as pool:
                assert "warning" not in "".join(pool.map(person.run, scripts))
            assert provider.refreshes() == count

        monkeypatch.setenv("XDG_CONFIG_HOME", str(person.home / ".config"))
        with api_client(resolve_settings({"cluster": "localhost"})) as long_running:
            person.make_refresh_due()
            assert long_running.access.caller().actor == "sso:8f14"
        assert provider.refreshes() == 3

        refresh_token = load_login(next(person.home.rglob(FILE_NAME))).refresh_token
        assert 'sso:8f14 ("bo@example.com")' in person.run(look_around)
        assert provider.refresh(refresh_token)["error"] == "invalid_grant"


def test_a_removed_person_loses_access_when_the_token_expires(site, person):
    with single_sign_on(site, token_life_s=20) as provider:
        login = f"quorepo login {site.url} --git --ca-fingerprint {site.fingerprint}"
        person.run(login, Open=lambda code: provider.approve(code, "8f14"))
        token = load_login(next(person.home.rglob(FILE_NAME))).token
        provider.remove_person("8f14")
        fetch = f"git ls-remote {site.url}/team/app"
        with_kept_token = fetch.replace("//", f"//x:{token}@")
        eventually(lambda: "fatal" in person.run(f"{with_kept_token} || true"))
        eventually(lambda: "to quit" in person.run(f"{fetch} || true"))
        assert f"run quorepo login {site.url}" in person.run("quorepo whoami", 1)


def test_a_login_survives_the_loss_of_its_node(reused_cluster, person, path):
    cluster = reused_cluster
    first, typed, last = (cluster.nodes[name] for name in ("n1", "n2", "n3"))
    (person.home / "token").write_text(cluster.token)

    def endpoints():
        saved = json.loads((person.home / ".config/quorepo/contexts.json").read_text())
        return saved["contexts"][saved["current"]]["endpoints"]

    person.run(f"quorepo login {typed.http} --git < token")
    assert endpoints() == [typed.grpc, first.grpc, last.grpc]
    cluster.kill("n2")
    person.run(f"quorepo repo create {path} --timeout 2m; git ls-remote {last.http}/{path}")
    person.run(f"quorepo login {last.http} --git --context own --endpoint {last.grpc} < token")
    assert endpoints() == [last.grpc]
    person.run(f"quorepo logout; git ls-remote {last.http}/{path}; quorepo logout")
    assert (person.home / ".gitconfig").read_text() == ""
    assert person.login_files() == []
