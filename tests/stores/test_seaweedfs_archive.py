"""The life of an encrypted archive in a real S3 server. The node's credentials cannot delete."""

import json
import os

import pytest
from support.backup.s3_servers import seaweedfs, use_keys
from support.cli import runner
from support.demo import Demo
from support.git import git, refs_of
from support.waiting import eventually

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archiver.trial_schedule import NoVerdict, TrialProcess
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_UNKNOWN


class Site:
    def __init__(self, demo, archive, folder):
        self.demo, self.archive, self.folder = demo, archive, folder
        argv = demo.nodes["n1"].argv
        self.config = argv[argv.index("--config") + 1]

    def cli(self, *arguments, code=0):
        run = runner(self.folder, self.demo.nodes["n1"].grpc)
        result = run(*map(str, arguments), QUOREPO_TOKEN=self.demo.token)
        assert result.exit_code == code, (result.stdout, result.stderr, result.exception)
        return json.loads(result.stdout) if "json" in arguments else result.stdout + result.stderr

    def push(self, path, size_bytes):
        """Returns some bytes of the new file. They are random, so the pack has them as they are."""
        work, content = self.folder / path, os.urandom(size_bytes)
        git("init", "-b", "main", str(work))
        (work / "file").write_bytes(content)
        git("add", "file", cwd=work)
        git("commit", "-m", "change", cwd=work)
        git("push", self.demo.url("n1", path), "main", cwd=work)
        return content[100:132]

    def holding(self, content):
        names = [one.name for one in self.archive.bucket.listing() if one.size_bytes]
        return [name for name in names if content in self.archive.read(name)]


def test_encrypted_archive_in_seaweedfs_can_be_repaired_expired_and_restored(tmp_path, monkeypatch):
    (key := tmp_path / "key").touch(0o600)
    key.write_text("5a" * 32)
    with seaweedfs(tmp_path / "weed", monkeypatch) as url:
        archive = Archive.open(url, key)
        options = [f"--set=backup.url={url}", f"--set=backup.key_file={key}"]
        use_keys(monkeypatch, "node")
        with Demo(tmp_path / "demo", *options, nodes=1) as demo:
            site = Site(demo, archive, tmp_path)
            damage_is_found_and_healed(site)
            credentials_limit_the_commands(site, monkeypatch)
            use_keys(monkeypatch, "operator")
            purge_and_expiry_spare_the_present(site)
            site.cli("restore", "--from", url, "--key-file", key, "--repository", "app",
                     "--as", "back", "--yes")  # fmt: skip
            assert refs_of(demo.url("n1", "back")) == refs_of(demo.url("n1", "app"))
            use_keys(monkeypatch, "node")
            the_node_verifies_by_itself(site, monkeypatch)


def damage_is_found_and_healed(site):
    site.push("app", 1000)
    large = site.push("app", 200_000)
    site.cli("backup", "now")
    assert site.cli("backup", "verify", "--all", "-o", "json")["repositories"] == 1
    (name,) = site.holding(large)
    stored = bytes(site.archive.bucket.get(name))
    assert large not in stored
    site.archive.bucket.replace(name, stored[:-1])
    assert name in site.cli("backup", "verify", code=EXIT_FOUND)
    site.cli("backup", "now", "--base")
    assert not site.cli("backup", "verify", "--all", "-o", "json")["findings"]
    site.archive.bucket.delete(name)  # `holding` opens every object


def credentials_limit_the_commands(site, monkeypatch):
    expire = ("backup", "expire", "--keep", "0.001s", "--wait", "0", "--yes")
    assert "AccessDenied" in site.cli(*expire, code=EXIT_UNKNOWN)  # it may have marked objects
    use_keys(monkeypatch, "reader")
    assert "not recorded" in site.cli("backup", "verify", "--config", site.config)
    (other := site.folder / "other-key").touch(0o600)
    other.write_text("6b" * 32)
    said = site.cli("backup", "verify", "--key-file", other, code=1)
    use_keys(monkeypatch, "operator", "mistyped")
    said += site.cli("backup", "list", code=1)
    assert all(
        cause in said for cause in ("another key", "credentials are wrong", "SignatureDoesNotMatch")
    )
    assert not any(secret in said for secret in ("mistyped", "secret-of", "5a" * 8, "6b" * 8))


def purge_and_expiry_spare_the_present(site):
    site.push("leak", 1000)
    site.cli("repo", "fork", "leak", "fork")
    secrets = [site.push("leak", size_bytes) for size_bytes in (1000, 200_000)]
    assert "not deleted" in site.cli("backup", "purge", "leak", "--yes", code=1)
    assert all(map(site.holding, secrets))
    site.cli("repo", "delete", "leak", "--yes")
    for _ in range(2):
        purged = site.cli("backup", "purge", "leak", "--yes", "-o", "json")
        assert [one["path"] for one in purged["shared_with"]] == ["fork"]
    assert not any(map(site.holding, secrets))
    site.cli("repo", "undelete", purged["repository_id"], code=1)
    assert not site.cli("backup", "verify", "--all", "-o", "json")["findings"]
    before = site.cli("backup", "list", "-o", "json")
    for _ in range(2):
        site.cli("backup", "expire", "--keep", "0.001s", "--wait", "0", "--yes")
    assert site.cli("backup", "list", "-o", "json")["objects"] < before["objects"]
    site.push("app", 1000)
    site.cli("backup", "now")
    assert not site.cli("backup", "verify", "--all", "-o", "json")["findings"]


def the_node_verifies_by_itself(site, monkeypatch):
    def records():
        return {one.name for one in site.archive.bucket.listing("verifications")}

    before = records()
    site.demo.kill("n1")
    site.demo.restart("n1", QUOREPO_BACKUP__VERIFY_INTERVAL_S="2")
    new = eventually(lambda: records() - before, timeout_s=300, what="a scheduled verification")
    assert min(new).endswith("passed")
    monkeypatch.setenv("QUOREPO_STORAGE__RESERVE_BYTES", str(1 << 60))
    with pytest.raises(NoVerdict, match="kept in reserve"):
        TrialProcess(site.config, site.folder).run()
    assert not (site.folder / "backup-trial").exists()
