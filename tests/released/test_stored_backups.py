"""A release's backup restores whole, both as it was left and after today's nodes added to it."""

import pytest
from support.demo import Demo
from support.git import refs_of

from released import found, stored
from released.fixture import FixtureDemo

pytestmark = [pytest.mark.system, pytest.mark.since(6)]


def check_restore(site, refs, folder):
    with Demo(folder / "restored", "--restore-from", site.archive.as_uri(), nodes=1) as restored:
        restored.cli("cluster", "verify")
        found.check_repositories(restored, refs, folder / "clones")
        found.check_answers(restored, "n1", site.manifest, restored=True)
        found.check_user(restored, site.manifest)
        if site.release.level >= 8:
            found.check_lfs(restored)
        if site.release.level >= 14:
            found.check_sign_on(restored, site.manifest)


def test_backup_written_by_an_old_release_restores(writer, tmp_path):
    site = FixtureDemo(tmp_path / "site", writer.version)
    refs = dict(site.manifest["refs"])
    del refs[stored.PUSHED]  # after the last backup
    check_restore(site, refs, tmp_path)


def test_backup_continued_after_the_upgrade_restores(writer, tmp_path):
    with FixtureDemo(tmp_path / "site", writer.version) as site:
        with site.client("n1") as client:
            stored.write(client, "later/app", "after the upgrade")
        refs = site.manifest["refs"] | {"later/app": refs_of(site.url("n1", "later/app"))}
        site.cli("backup", "now")
    check_restore(site, refs, tmp_path)
