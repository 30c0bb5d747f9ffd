"""The index lists every page, and the site's sources have every file that a page links to."""

import runpy
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[3]
stage = runpy.run_path(str(ROOT / "docs/site/stage.py"))["stage"]


def test_manual_site_lists_each_page_once_in_its_menu_and_includes_files_outside_docs(tmp_path):
    stage(ROOT, tmp_path)
    index, *sections = yaml.load((tmp_path / "zensical.yml").read_text(), yaml.BaseLoader)["nav"]
    entries = [index, *(one for section in sections for part in section.values() for one in part)]
    listed = [ROOT / page for one in entries for page in one.values() if page.startswith("docs/")]
    assert sorted(listed) == sorted(ROOT.glob("docs/*.md")), "list each page in docs/index.md"
    for name in ("README.md", "deploy/examples/forge.py", "docs/cluster-page.png"):
        assert (tmp_path / "pages" / name).read_bytes() == (ROOT / name).read_bytes()


@pytest.mark.parametrize("link", ["gone.png", "../docs", "../../outside.txt"])
def test_a_link_that_would_be_dead_in_the_site_is_refused(tmp_path, link):
    (docs := tmp_path / "repository/docs").mkdir(parents=True)
    (tmp_path / "outside.txt").touch()
    (docs / "index.md").write_text("[a](other.md#top) `b[0](code)` [c](https://example.org)")
    (docs / "other.md").write_text(f"[back](index.md) [`d`]({link})")
    with pytest.raises(SystemExit, match=f"other.md: the link '{link}' names no file"):
        stage(docs.parent, tmp_path / "staged")


def test_generated_documentation_page_of_limits_is_up_to_date():
    limits = runpy.run_path(str(ROOT / "docs/site/limits.py"))
    assert (ROOT / "docs/limits.md").read_text("utf-8") == limits["page"](), "run `make generate`"
    values = [(3 << 19, "bytes"), (2000, "bytes"), (120_000, "ms"), (0.5, "s"), (10**7, "")]
    shown = ["1,536 KiB", "2,000 bytes", "2 min", "0.5 s", "10,000,000"]
    assert [limits["shown"](*value) for value in values] == shown
