"""`quorepo backup list|verify|expire|purge` on an archive whose cluster is gone."""

import json
import re
import string
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.backup.archived_cluster import DAY_MS, id_of
from support.backup.archives import flip_byte
from support.cli import runner

from quorepo.cluster.backup.archive.replay import time_text
from quorepo.rpc.cli.backup import expire as expire_command
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_REFUSED, EXIT_UNKNOWN, EXIT_USAGE
from quorepo.storage import failpoints


@pytest.fixture
def backup(root, tmp_path):
    def run(*arguments, code=0):
        # Without a token, no command connects to a cluster.
        where = ("--from", str(root), "--scratch", str(tmp_path))
        result = runner(tmp_path, "")("backup", *arguments, *where, QUOREPO_TOKEN=None)
        assert result.exit_code == code, (result.stdout, result.stderr, result.exception)
        return json.loads(result.stdout) if "json" in arguments else result.stdout + result.stderr

    return run


def test_list_shows_restorable_times_and_repository_paths(site, backup):
    at = time_text(site.work().time_ms)
    (timeline,) = backup("list", "-o", "json")["timelines"]
    (span,) = timeline["restorable"]
    assert span["from"] < at < span["until"]
    assert "bases of group 1: 3" in backup("list")
    assert "brief" in backup("list", "--repositories", "--at", at)
    assert [one["path"] for one in backup("list", "--repositories", "-o", "json")] == ["app"]


def test_verify_reports_damage_and_records_its_results(site, backup):
    site.push("team/app", b"large", inline=False)
    assert "passed" in backup("verify", "--repository", "team/app.git")
    flip_byte(pack := site.files("packs/*/*")[0])
    said = backup("verify", code=EXIT_FOUND)
    assert all(text in said for text in (pack.name, "team/app", "backup now --base"))
    assert [path.name[-6:] for path in site.files("verifications/*")] == ["passed", "failed"]


@pytest.mark.parametrize(
    "command", [("expire", "--keep", "1d"), ("purge", "gone", "--archive-only")]
)
def test_expire_and_purge_change_nothing_without_confirmation_or_in_a_dry_run(
    site, backup, command
):
    site.work()
    before = site.files()
    assert "would" in backup(*command, "--dry-run", "--yes")
    assert "--yes" in backup(*command, code=EXIT_REFUSED)
    assert site.files() == before


def test_interrupted_expiry_is_reported_as_incomplete(site, backup):
    site.work()
    with failpoints.enabled("archive.create.after", "error"):
        assert "not complete" in backup("expire", "--keep", "1d", "--yes", code=EXIT_UNKNOWN)
    assert site.archive.marks()
    backup("expire", "--keep", "1d", "--yes")


def test_purge_works_without_a_cluster_and_can_be_rerun_after_a_failure(site, backup):
    site.work()
    purge = ("purge", "--archive-only", "--yes")
    with failpoints.enabled("archive.create.after", "error"):
        assert id_of("gone") in backup(*purge, "gone", code=EXIT_UNKNOWN)
    assert "the cluster is left out" in backup(*purge, id_of("gone"))
    assert not site.holds(b"old and small")


def test_a_purge_that_cannot_reach_the_cluster_is_refused(site, backup):
    site.work()
    before = site.files()
    assert "--archive-only" in backup("purge", "gone", "--yes", code=EXIT_REFUSED)
    assert site.files() == before


def test_a_clock_that_is_ahead_expires_nothing_early(site, backup, monkeypatch):
    site.work()
    expire = ("expire", "--keep", "50d", "--dry-run", "-o", "json")
    right = backup(*expire)
    next_year_ns = time.time_ns() + 365 * DAY_MS * 1_000_000
    monkeypatch.setattr(expire_command, "time", SimpleNamespace(time_ns=lambda: next_year_ns))
    assert backup(*expire)["marked"] == right["marked"]


@pytest.mark.parametrize(
    "command", ["list", "verify", "expire --keep 9999y", "purge app --archive-only"]
)
def test_commands_fail_on_an_empty_folder_and_write_nothing(root, backup, command):
    root.mkdir()
    assert "holds no archive" in backup(*command.split(), code=1)
    assert not list(root.iterdir())


@pytest.mark.parametrize(
    "command",
    ["list --at now", "verify --all --sample 1", "expire --keep 0", "expire --keep 1d --wait -1"],
)
def test_wrong_arguments_exit_with_a_usage_error(backup, command):
    backup(*command.split(), code=EXIT_USAGE)


def test_command_of_the_systemd_timer_runs_an_expiry(site, root, tmp_path):
    unit = (Path(__file__).parents[5] / "deploy/systemd/quorepo-expire.service").read_text()
    values = dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))
    line = string.Template(re.search(r"^ExecStart=\S+/quorepo (.*)", unit, re.MULTILINE)[1])
    site.work()
    words = line.substitute(values, ARCHIVE_URL=root.as_uri(), OPTIONS="").split()
    assert runner(tmp_path, "")(*words, QUOREPO_TOKEN=None).exit_code == 0
    assert site.archive.marks()


def test_verify_does_not_blame_the_archive_for_a_nodes_corrupt_state(site, backup):
    site.push("app", b"one")
    site.storage.connection.execute("DELETE FROM refs")
    site.base()
    said = backup("verify", code=EXIT_FOUND)
    assert "the archive is damaged" not in said
    assert said.index("quorepo cluster verify") < said.index("backup now --base")

    site.push("other", b"two")
    site.base()
    backup("verify")
    assert "until they expire" in backup("verify", "--all", code=EXIT_FOUND)
