"""What the commands of a program print with `-o json`, as one JSON document on standard output.

Run as a script by a released program and by ours: `outputs.py CONFIG FOLDER PREFIX URL`,
with the cluster in the environment. All commands run in one process: each alone would begin with
half a second of imports. What is made in the cluster lies below PREFIX, and FOLDER is for files.
URL is the cluster's for git. The cluster has a backup and a tier, and nothing listens on port 1.
"""

import json
import os
import shlex
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

# In this order: later ones need what earlier ones made. Words in braces are arguments of `run`.
COMMANDS = """
version
init {folder}/node --bootstrap --name n9 --advertise 127.0.0.1
config show --config {config}
config validate --config {config} --files
certificate show --config {config}
certificate renew --config {config}
certificate issue --config {config} --node n8 --out {folder}/n8
doctor --config {config}
context add one --endpoint 127.0.0.1:7421 --use
context list
context use one
context remove one
status
node list
node info n2
node drain n2 --dry-run
node undrain n2 --dry-run
node remove n3 --dry-run
node replace n3 --dry-run
node promote n3 --dry-run
node add n9 --peer-address 127.0.0.1:1 --dry-run
node cancel
node token --node n9 --ttl 30m
node token list
node token revoke {token}
cluster health
cluster history
cluster transfer-leader --to n1 --dry-run
cluster verify
cluster debug-bundle --file {folder}/debug.tar.gz
repo create {prefix}/a --default-branch main
file put {prefix}/a README {folder}/README --branch main --message First --author {ada}
file get {prefix}/a README
ref get {prefix}/a refs/heads/main
ref update {prefix}/a refs/heads/old {oid} --create
file put {prefix}/a README {config} --branch main --message Second --author {ada}
ref list {prefix}/a
log {prefix}/a
diff {prefix}/a old main
diff {prefix}/a old main --name-status
ref delete {prefix}/a refs/heads/old --yes
repo info {prefix}/a
repo list --prefix {prefix}
repo fork {prefix}/a {prefix}/b
repo rename {prefix}/b {prefix}/c
repo archive {prefix}/a {folder}/a.tar.gz
repo bundle {prefix}/a {folder}/a.bundle
repo unbundle {prefix}/d {folder}/a.bundle
repo delete {prefix}/d --yes
repo deleted
repo undelete {prefix}/d
repo optimize {prefix}/a
repo prune {prefix}/a
repo import {prefix}/e http://127.0.0.1:1/e.git
repo imports
repo cancel-import operations/none
node wait n1
repo default-branch {prefix}/a
ref log {prefix}/a
ref restore {prefix}/a --at {now} --dry-run
user add {prefix}
user disable {prefix}
user enable {prefix}
user group add @{prefix} {prefix}
user group list
user key add {prefix} {folder}/key.pub
user key list {prefix}
user token create {prefix} --ttl 1h
user token list {prefix}
user list
user show {prefix}
access grant {prefix} write {prefix}/
access check {prefix} {prefix}/a
access list {prefix}/
access revoke {prefix} {prefix}/
user key remove {prefix} {key}
user token revoke {prefix} {token}
user group remove @{prefix} {prefix}
user remove {prefix} --yes
access rule set {prefix}/ main --no-force --max-file-bytes 1048576
access rule list {prefix}/
access rule remove {prefix}/ main
access callback set {prefix}/ https://127.0.0.1:1/hook --secret-file {folder}/secret
access callback list {prefix}/
access callback remove {prefix}/
access issuer add {prefix}-ci --key {folder}/key.pem --below {prefix}/
access issuer list
access issuer revoke {prefix}-ci
access issuer remove {prefix}-ci
access token {prefix}/a
access rotate-key --yes
audit --path {prefix}/
repo delete {prefix}/c --yes
repo purge {prefix}/c --yes
cluster cut-history --before '30d ago' --yes
backup now
backup status
backup list
backup verify
backup expire --keep 30d --dry-run
backup purge {prefix}/c --dry-run
restore --from {archive} --repository {prefix}/a --as {prefix}/f --yes
node demote n3 --dry-run
api GetRepository '{{"path": "{prefix}/a"}}'
lfs files team/lfs
lfs locks team/lfs
lfs unlock team/lfs {prefix}.bin
repo create {prefix}/g --default-branch main
ref fetch {prefix}/g refs/heads/main --from {prefix}/a:main
file put {prefix}/a README {folder}/README --branch main --message Third --author {ada}
merge {prefix}/g main --from {prefix}/a:main --author {ada}
repo expire {prefix}/g --in 30d
repo usage {prefix}/
top --once
profile n1 --for 0.2s --file {folder}/profile.json
node clear-disk-error --config {config} --yes
node shrink --to 3 --prefix n --dry-run
access issuer add {prefix}-jobs --url https://127.0.0.1:1/{prefix} --key {folder}/key.pem
access issuer bind {prefix}-jobs ci --claim sub=job --repository {prefix}/a
access issuer bindings
access issuer unbind {prefix}-jobs ci
access issuer remove {prefix}-jobs
webhook add {prefix}/a https://127.0.0.1:1/hook --secret-file {folder}/secret
webhook list {prefix}/a
webhook test {prefix}/a
webhook deliveries {prefix}/a
webhook redeliver {prefix}/a none
webhook skip {prefix}/a none
webhook remove {prefix}/a
mirror add {prefix}/a https://127.0.0.1:1/a.git --push
mirror sync {prefix}/a
mirror resume {prefix}/a
mirror list {prefix}/a
mirror status {prefix}/a
mirror remove {prefix}/a
tier enable --yes
tier evict {prefix}/a --yes
tier status
tier expire --dry-run
tier refill --dry-run
tier forget none --dry-run
access rule keys {prefix}/a
cluster finish-upgrade --dry-run
log {prefix}/a --path README --follow
repo prune {prefix}/a --erase --dry-run
certificate extend-ca --config {config}
cluster check
cluster rewind-time --dry-run
user add {prefix}-saved --save-token {folder}/token --exist-ok
user expiring --within 36500d
repo create {prefix}/a --exist-ok
repo deleted --below {prefix}/
access who {prefix}/a
mirror resume evicting/ --wait 5s
login {url} --with-token --no-git
whoami
logout
access rule set {prefix}/ release --protect-file .github/ --file-editor {prefix}-saved
access rule list {prefix}/a
access rule remove {prefix}/ release
repo create {prefix}/h
repo info {prefix}/h
repo create {prefix}/h --exist-ok --object-format sha256
"""


def write_secrets(folder: Path) -> None:
    key = Ed25519PrivateKey.generate().public_key()
    (folder / "key.pub").write_bytes(key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH))
    (folder / "key.pem").write_bytes(
        key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    (folder / "secret").touch(mode=0o600)
    (folder / "secret").write_text("s" * 40)


def run(config: str, folder: str, prefix: str, url: str) -> dict[str, Any]:
    """Each command with its exit code and its document."""
    from quorepo.rpc.cli.main import root
    from quorepo.storage.errors import FatalError

    Path(folder, "README").write_text("hello\n")
    write_secrets(Path(folder))
    told: dict[str, Any] = {}
    words = {"config": config, "folder": folder, "prefix": prefix, "url": url, "oid": ""}
    words["ada"] = "'Ada <ada@example.org>'"
    words["archive"] = Path(folder).with_name("archive").as_uri()
    for line in COMMANDS.strip().splitlines():
        words["now"] = datetime.now(UTC).isoformat()
        arguments = [*shlex.split(line.format(**words)), "-o", "json"]
        typed = os.environ["QUOREPO_TOKEN"] if line.startswith("login") else None
        try:
            result = CliRunner().invoke(root, arguments, input=typed)
        except FatalError as error:
            told[line] = {"code": error.exit_code, "document": None, "text": str(error)}
            continue
        try:
            document = json.loads(result.stdout)
        except ValueError:
            document = None
        told[line] = {"code": result.exit_code, "document": document, "text": result.output}
        if line.startswith("ref get"):
            words["oid"] = document["oid"]
        if line.startswith("user key list"):
            words["key"] = document[0]["id"]
        if line.startswith(("node token list", "user token list")):
            words["token"] = document[0]["id"]
    return told


if __name__ == "__main__":
    print(json.dumps(run(*sys.argv[1:]), indent=1))
