"""An import warns of the refs that it leaves behind, and these never make it fail."""

import pytest
from support.cli import runner
from support.git import git, refs_of
from support.importing import answer, imported
from support.raw_http import packet

HIDDEN = (
    "skipped 1 of the refs, because this cluster hides or reserves their names; "
    "push them under other names"
)


def update_refs(source, *commands):
    for command in commands:
        git("update-ref", *command.split(), cwd=source.root / "app.git")


@pytest.mark.parametrize("version", [0, 2])
def test_import_warning_counts_skipped_refs_by_namespace(api, path, source, version):
    def speak_v0(handler):
        del handler.headers["Git-Protocol"]
        return False

    source.instead = speak_v0 if version == 0 else None
    update_refs(source, "refs/notes/commits HEAD", "refs/notes/ci v1", "refs/x\u202ey/z HEAD")

    others, hidden = imported(api, path, source.url("app.git")).warnings
    assert "or notes: refs/pull/ (1), refs/x (1); to keep them" in others
    assert {"refs/notes/commits", "refs/notes/ci"} < refs_of(api.under_test.url(path)).keys()
    assert hidden == HIDDEN


def test_a_complete_import_has_no_warning(api, path, source):
    update_refs(source, "-d refs/pull/1/head", "-d refs/heads/hidden/one")
    assert not imported(api, path, source.url("app.git")).warnings


def test_an_import_warns_once_that_it_ignores_a_trailing_slash(api, path, source, tmp_path):
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    done = run("repo", "import", f"{path}/", source.url("app.git"))
    assert (done.exit_code, done.stderr.count("trailing slash")) == (0, 1)


def test_bundle_import_warns_that_it_skipped_hidden_refs(api, path, history, tmp_path):
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    history.git("bundle", "create", str(tmp_path / "all"), "--all")
    history.git("bundle", "create", str(tmp_path / "one"), "trunk")

    assert HIDDEN in run("repo", "unbundle", path, str(tmp_path / "all")).stderr
    assert "skipped" not in run("repo", "unbundle", f"{path}-2", str(tmp_path / "one")).stderr


def lists_all_refs(handler):
    return b"ls-refs" in handler.body and b"ref-prefix" not in handler.body


def test_failure_to_list_all_source_refs_is_only_a_warning(api, path, source):
    def refuse(handler):
        if lists_all_refs(handler):
            answer(handler, 403)
        return lists_all_refs(handler)

    source.instead = refuse
    assert "could not be listed" in imported(api, path, source.url("app.git")).warnings[0]


def list_instead(source, names):
    """Lets the source answer a request for all its refs with these names."""
    body = b"".join(packet(b"%040d refs/%s\n" % (1, name)) for name in names) + b"0000"

    def send_listing(handler):
        if lists_all_refs(handler):
            answer(handler, 200, body, Content_Type="application/x-git-upload-pack-result")
        return lists_all_refs(handler)

    source.instead = send_listing


def test_a_long_listing_is_truncated_and_says_so(api, path, source):
    list_instead(source, (b"n%d/%d" % (number % 12, number) for number in range(200_001)))
    warning = imported(api, path, source.url("app.git")).warnings[0]
    assert "2 more namespaces, any beyond the first 200000 refs;" in warning


def test_many_branches_neither_count_as_skipped_nor_hide_other_refs(api, path, source):
    list_instead(source, [*(b"heads/%d" % number for number in range(200_001)), b"pull/1/head"])
    warning = imported(api, path, source.url("app.git")).warnings[0]
    assert "or notes: refs/pull/ (1); to keep them" in warning


def test_cli_import_commands_print_the_skipped_refs_warning(api, path, source, tmp_path):
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    assert "refs/pull/ (1)" in run("repo", "import", path, source.url("app.git")).stderr
    assert f"warning: {path}: {HIDDEN}" in run("repo", "imports").stderr
