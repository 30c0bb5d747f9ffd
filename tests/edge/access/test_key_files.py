"""SSH keys as people's tools save them, wherever a key is taken."""

import base64
import json
import subprocess
import textwrap

import pytest
from support.access import add_user
from support.cli import runner
from support.ssh import make_key, needs_openssh

from quorepo.rpc.cli.demo.demo_folder import prepare
from quorepo.rpc.common.public_keys import openssh_line
from quorepo.rpc.edge.access.users_file import load_ssh_keys
from quorepo.storage.errors import ConfigError
from quorepo.v1 import user_pb2

pytestmark = needs_openssh


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """The texts of one key."""
    key = tmp_path_factory.mktemp("keys") / "key"
    line = make_key(key)

    def keygen(*arguments):
        return subprocess.check_output(["ssh-keygen", "-q", *arguments], text=True)

    begin, _comment, *rest = keygen("-e", "-f", f"{key}.pub").splitlines()
    headers = ["Subject: zoe", "Comment: \"Zoë's \\", 'laptop: 2030"']
    keygen("-s", key, "-I", "zoe", f"{key}.pub")
    return {
        "line": " ".join(line.split()[:2]),
        "putty": "\r\n".join([begin, *headers, *rest, ""]),
        "certificate": key.with_name("key-cert.pub").read_text(),
        "private": key.read_text(),
        "ppk": "PuTTY-User-Key-File-3: ssh-ed25519\r\nPrivate-Lines: 1\r\nAAAAsecret\r\n",
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_key_in_putty_format_parses_to_the_same_key(files, encoding):
    assert openssh_line(files["putty"].encode(encoding)) == f"{files['line']} Zoë's laptop: 2030"


def test_a_damaged_or_doubled_key_is_refused(files):
    putty = files["putty"]
    for text in (putty[:-20], putty.replace("AAAA", "AA*A"), f"host {files['line']}"):
        with pytest.raises(ValueError, match="is not a public key"):
            openssh_line(text)
    with pytest.raises(ValueError, match="holds 2 keys"):
        openssh_line(putty * 2)
    wrapped = textwrap.fill(files["line"], 30)
    for text in (f"{wrapped}\n{wrapped}", f"{files['line']} one\n{wrapped}"):
        with pytest.raises(ValueError, match="holds 2 keys"):
            openssh_line(text)
    with pytest.raises(ValueError, match="is not a public key"):
        openssh_line(wrapped.rpartition("\n")[0])


@pytest.mark.parametrize("kind", ["ed25519", "ecdsa", "rsa"])
def test_a_key_is_the_same_wherever_its_line_was_wrapped(tmp_path, kind):
    subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", "", "-f", tmp_path / "key"], check=True)
    name, encoded, *_ = (tmp_path / "key.pub").read_text().split()
    for comment in ("", " work", " old work laptop"):  # these words are valid base64 too
        line = f"{name} {encoded}{comment}"
        for width in range(20, 130):
            lines = textwrap.wrap(line, width, break_on_hyphens=False)
            for gap in ("\n", "\r\n  ", " "):
                assert openssh_line(gap.join(lines)) == line


@pytest.mark.parametrize(
    "options",
    [
        "restrict ",
        "cert-authority ",
        "No-X11-Forwarding,no-pty ",
        'command="gitolite-shell zoe",no-port-forwarding ',
        'from="10.0.0.0/8"\n',
        'expiry-time="20300101"\t',
    ],
)
def test_key_line_with_authorized_keys_options_is_refused(files, options):
    for before in ("", f"{files['line']}\n"):
        with pytest.raises(ValueError, match="has options of authorized_keys"):
            openssh_line(before + options + files["line"])


@pytest.fixture(params=["command", "argument", "api", "users file", "demo"])
def offer(request, api, tmp_path, caplog):
    """Gives a text to one of the places that take a key: its refusal, or None if it has the key."""

    def to_the_node(text):
        user = add_user(api).user
        if request.param == "api":
            asked = user_pb2.AddKeyRequest(user=user, public_key=text)
            if "Zoë" not in text:
                return api.refused(api.users.AddKey, asked).text
            api.call(api.users.AddKey, asked)
        else:
            (file := tmp_path / "key").write_text(text, encoding="utf-16")
            run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
            done = run(
                "user", "key", "add", user, text if request.param == "argument" else str(file)
            )
            if done.exit_code:
                return done.output
        [key] = api.call(api.users.GetUser, user_pb2.GetUserRequest(user=user)).keys
        assert key.label == "Zoë's laptop: 2030"
        api.call(api.users.RemoveKey, user_pb2.RemoveKeyRequest(user=user, id=key.id))
        return None

    def to_a_file(text):
        tokens = tmp_path / "tokens"
        try:
            if request.param == "demo":
                prepare(tmp_path, 1, ssh_key=text.encode("utf-16"))
                tokens = tmp_path / "secrets" / "tokens"
            else:
                tokens.write_text(f'zoe = {{ role = "read", ssh_keys = [{json.dumps(text)}] }}')
                tokens.chmod(0o600)
            keys = load_ssh_keys(tokens)
        except ConfigError as error:
            if request.param == "users file" and "-cert-" in text:
                raise  # a node that started with this file must still start
            return str(error)
        if not keys:
            return str(vars(caplog.records[-1]))
        [key] = keys
        assert base64.b64encode(key).decode() == request.getfixturevalue("files")["line"].split()[1]
        return None

    return to_a_file if request.param in ("users file", "demo") else to_the_node


def test_every_key_input_accepts_wrapped_and_putty_keys_and_explains_refusals(offer, files):
    assert offer(files["putty"]) is None
    assert offer(textwrap.fill(f"{files['line']} Zoë's laptop: 2030", 40)) is None
    assert "has options" in offer(f'from="10.0.0.1" {files["line"]}')
    assert "is a certificate" in offer(files["certificate"])
    for kind, name in (("private", "is a private key"), ("ppk", ".ppk")):
        refusal = offer(files[kind])
        assert name in refusal
        assert not any(line in refusal for line in files[kind].splitlines())
