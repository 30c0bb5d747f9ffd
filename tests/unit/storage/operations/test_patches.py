"""A patch gives what `git apply` and `git am` give, or a refusal that names the place."""

import base64
import quopri
import random
import re
import subprocess

import pytest
from support.git import WorkTree
from support.patches import Patching
from support.repositories.packing import tree

from quorepo.storage.errors import LimitExceeded, Rejected

LINES = "".join(f"line {number}\n" for number in range(30))
NOISE = random.Random(1).randbytes(5000)
FILE, PROGRAM, LINK, SUBMODULE = "100644", "100755", "120000", "160000"
# By path: (mode, content) before and after; a text alone is a plain file.
CHANGES = {
    "text": (LINES, LINES.replace("e 2\n", "e two\n").replace("line 20\n", "")),
    "b/a name with b/ in it": ("1\n", "2\n"),
    'quoted "\t\\\n ü': ("1\n", "2\n"),
    "ends/gains": ("1\n2", "1\n2\n"),
    "ends/loses": ("1\n2\n", "1\n2"),
    "ends/lacks": ("1\n2", "0\n1\n2"),
    "dos": ("1\r\n2\r\n", "1\r\n3\r\nlone\rcr\n"),
    "latin": (b"\xe4\n", b"\xf6\n\x0c\x85\n"),
    "looks like a patch": ("-- a\n- \n", "++ b\nFrom x\n@@ -1 +1 @@\n"),
    "gone/only": ("gone\n", None),
    "empty/new": (None, ""),
    "emptied": ("all\n", ""),
    "mode": ("same\n", (PROGRAM, "same\n")),
    "old name": (LINES.upper(), None),
    "new/näme": (None, (PROGRAM, LINES.upper() + "more\n")),
    "copy": (None, LINES),
    "link": ((LINK, "text"), (LINK, "dos")),
    "becomes a link": ("file\n", (LINK, "text")),
    "folder/file": ("in a folder\n", None),
    "folder": (None, "a file now\n"),
    "file": ("a file\n", None),
    "file/below": (None, "a folder now\n"),
    "binary/delta": (b"\0" + NOISE, b"\0changed" + NOISE),
    "binary/new": (None, b"\0\1\2"),
    "binary/gone": (b"\0gone", None),
    "module/moves": ((SUBMODULE, "1"), (SUBMODULE, "2")),
    "module/new": (None, (SUBMODULE, "3")),
}
MESSAGE = "Größer: " + "a long subject " * 8 + "\n\nBody  \n\n\n# kept\nFrom here on\n"
DIFF = b"diff --git a/text b/text\n--- a/text\n+++ b/text\n"
HUNK = b"@@ -5,3 +5,3 @@\n line 4\n-line 5\n+five\n line 6\n"
HEAD = b"From: A <a@b>\nDate: Thu, 31 Jan 2030 14:00:00 -0330\nSubject: s\n"
BODY = "Grüße\n---\n".encode() + DIFF + HUNK


def make(folder, object_format):
    """Has three commits: `base`, all CHANGES, and one more by another author."""
    work = WorkTree(folder, object_format=object_format)
    run, stream = Patching(folder, folder / ".git").run, b""
    for side, message in enumerate(("base", MESSAGE)):
        stream += f'commit refs/heads/main\ncommitter Doe, Jörg "J" X <j@x> {side} +0530\n'.encode()
        stream += b"data %d\n%b\ndeleteall\n" % (len(message.encode()), message.encode())
        for path, entry in ((path, both[side]) for path, both in CHANGES.items()):
            mode, content = entry if isinstance(entry, tuple) else (FILE, entry)
            name = '"' + "".join(f"\\{byte:03o}" for byte in path.encode()) + '"'
            if mode == SUBMODULE:
                digits = 40 if object_format == "sha1" else 64
                stream += f"M {mode} {content * digits} {name}\n".encode()
            elif content is not None:
                data = content.encode() if isinstance(content, str) else content
                stream += f"M {mode} inline {name}\ndata {len(data)}\n".encode() + data + b"\n"
    run("fast-import", stdin=stream)
    run("reset", "--hard")
    work.commit("[tag] last", {"text": LINES + "end\n", "twice": "a\nb\nc\n" * 5})
    run("repack", "-ad")
    repository = Patching(folder, folder / ".git")
    repository.base, repository.tip = repository.oid("main~2"), repository.oid("main")
    return repository


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    return make(tmp_path_factory.mktemp("sha1"), "sha1")


@pytest.mark.parametrize("options", ["", "--no-prefix", "-C -C", "--no-renames", "-B", "-U1"])
def test_applied_diff_reproduces_the_target_tree(repository, options):
    diff = repository.run("diff", "--binary", *options.split(), "main~2", "main~")
    assert repository.ours(repository.base, diff)["tree"] == repository.oid("main~^{tree}")


@pytest.mark.parametrize(
    "options", ["-C", "--attach", "--no-stat", "--from=Sender <s@x>", "--base=main~2"]
)
def test_mails_give_the_commits_of_git_am(repository, options):
    mails = repository.run("format-patch", "--stdout", options, "-2", "main")
    ours = repository.ours(repository.base, mails, mails=True)
    assert ours["commit"] == repository.am(repository.base, mails)


def test_joined_mails_may_each_have_a_byte_order_mark(repository):
    mails = [repository.run("format-patch", "--stdout", "-1", one) for one in ("main~", "main")]
    ours = repository.ours(repository.base, b"\xef\xbb\xbf".join([b"", *mails]), mails=True)
    assert ours["commit"] == repository.am(repository.base, b"".join(mails))


def test_mails_in_a_sha256_repository_give_the_commit_of_git_am(tmp_path):
    repository = make(tmp_path, "sha256")
    mails = repository.run("format-patch", "--stdout", "-2", "main")
    ours = repository.ours(repository.base, mails, mails=True)
    assert ours["commit"] == repository.am(repository.base, mails)


FOOTERS = [
    b"\n---\nbase-commit: 123\nchange-id: x\n\nGreetings,\n-- \nA\n",
    b"---\n text | 2 +-\n",
    b"_______\nA list\n - to leave it, write to us\n",
    b"\n-=-=-=-=-=-\nLinks: a list\n-=-=-=-=-=-\n",
    b"-------------- next part --------------\n",
    b"\nStill to do:\n- tests\n  and docs\n+1 555 0100\n",
]
MAILS = {
    **{f"footer {number}": HEAD + b"\n" + BODY + one for number, one in enumerate(FOOTERS)},
    "no dashes": HEAD + b"\nText\n\n" + DIFF + HUNK + FOOTERS[0],
    "no empty line": HEAD + BODY,
    "indented quote": HEAD + b"\nSee\n" + re.sub(rb"(?m)^(?=.)", b"  ", DIFF + HUNK) + BODY,
    "flowed": HEAD
    + b"Content-Type: text/plain; format=flowed\n\n"
    + BODY.replace(b"\n ", b"\n  ").replace(b"line 5", b"line \n5"),
    "hg": b"# HG changeset patch\n# User A <a@b>\n# Date 1700000000 12600\n# Node 1\ns\n\nText\n\n"
    b"diff -r 1 -r 2 text\n--- a/text\tTue Nov 14\n+++ b/text\tTue Nov 14\n" + HUNK,
    "stg": b"s\n\nFrom: A <a@b>\nDate: 1 Feb 2001 01:02:03 +0100\n\n" + BODY,
    "base64": HEAD + b"Content-Transfer-Encoding: base64\n\n" + base64.encodebytes(BODY),
    "quoted": HEAD + b"Content-Transfer-Encoding: quoted-printable\n\n" + quopri.encodestring(BODY),
    "latin": HEAD + b"Content-Type: text/plain; charset=latin1\n\n" + BODY.decode().encode("l1"),
    **{
        headers: HEAD + b"\n" + headers.encode() + b"\n\n" + BODY
        for headers in (
            'From: "Doe, \\"J\\" D" <j@x>',
            "From: j@x (John Doe)",
            "from: j@x",
            "From: John (a) Doe <j@x> (b)",
            "From: John <local>",
            f"From: {'long ' * 13}<j@x>",
            "From: =?ISO-8859-1?Q?J=F6rg_?= =?UTF-8?B?w6Q=?= x <j@x>",
            "Subject: Re: [PATCH v2 1/2] [x]: a\n\tfolded   [y] one\nSubject: second",
            "Date: 1 Feb 2001 01:02:03 -0000",
            "Date: Thu Jan 31 14:00:00 2030 +0100",
            "Date: 2030-01-31 14:00:00 -0330",
            "Date: 2030-01-31T14:00:00+01:00",
            "Date: 31 Jan 2030 14:00:00 +01:00",
            "Date: Thu, 31 Jan 2030 14:00:00 EST",
            "Date: Thu, 31 Jan 2030 14:00:00 +0100 (CET)",
            "[PATCH] in the body",
        )
    },
}


@pytest.mark.parametrize("name", MAILS)
def test_headers_are_read_as_git_reads_them(repository, name):
    ours = repository.ours(repository.base, MAILS[name], mails=True)
    assert ours["commit"] == repository.am(repository.base, MAILS[name])


@pytest.mark.parametrize(
    "date",
    [
        b"Thu Jan 31 14:00:00 CET 2030 +0100",
        b"Thu, 31 Jan 2030 14:00:00 +02:00 +0100",
        b"Thu, 31 Jan 2030 14:00:00 2031 +0100",
        b"Thu, 31 Jan 2030 14:00:00 (UTC)",
        b"2030-01-31 +01:00",
    ],
)
def test_mail_whose_date_header_can_be_only_partly_parsed_is_refused(repository, date):
    mail = b"From: A <a@b>\nDate: %b\nSubject: s\n\n" % date + BODY
    with pytest.raises(Rejected, match="`Date:` is"):
        repository.ours(repository.base, mail, mails=True)


@pytest.mark.parametrize("line", [2, 5, 9, 99])
def test_a_hunk_at_an_offset_lands_where_git_puts_it(repository, line):
    diff = DIFF + HUNK.replace(b"-5,3 +5,3", b"-%d,3 +%d,3" % (line, line))
    assert repository.ours(repository.tip, diff)["tree"] == repository.apply(repository.tip, diff)


def sections(debug="false", above=0):
    """Two sections with equal lines, below some comments. `debug` is that of the second."""
    text = "[%s]\na\nb\nc\ndebug = %s\nw\nx\ny\nz\n"
    return "#\n" * above + text % ("production", "false") + text % ("staging", debug)


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    """Has the branches `off-N` and `on-N`, whose file begins with N comments."""
    work = WorkTree(tmp_path_factory.mktemp("settings"))
    for above in 0, 7, 9:
        for name, debug in ("off", "false"), ("on", "true"):
            work.commit(name, {"app.ini": sections(debug, above)})
            work.git("branch", f"{name}-{above}")
    work.git("repack", "-ad")
    return Patching(work.path, work.path / ".git")


def without_index(patch):
    return re.sub(rb"(?m)^index .*\n", b"", patch)


@pytest.mark.parametrize("unambiguous", [False, True])
@pytest.mark.parametrize("mails", [False, True])
@pytest.mark.parametrize("above", [7, 9])  # with 9, the other section is at the hunk's line
def test_a_hunk_that_fits_twice_in_a_changed_file_is_refused(settings, above, mails, unambiguous):
    def make(*options, of):
        if mails:
            return settings.run("format-patch", "--stdout", "-1", *options, f"on-{of}")
        return settings.run("diff", *options, f"off-{of}", f"on-{of}")

    def apply(patch):
        base = settings.oid(f"off-{above}")
        return settings.ours(base, patch, mails=mails, unambiguous=unambiguous)["tree"]

    with pytest.raises(Rejected, match=f"fits at lines {above + 2} and {above + 11}"):
        apply(make(of=0))

    # Both ways out that the refusal names.
    wanted = settings.oid(f"on-{above}^{{tree}}")
    assert apply(make("-U4", of=0)) == apply(make(of=above)) == wanted


@pytest.mark.parametrize("above", [0, 7])
def test_already_applied_hunk_is_refused_instead_of_matching_elsewhere(settings, above):
    diff = settings.run("diff", "off-0", "on-0")
    for patch in diff, without_index(diff):
        with pytest.raises(Rejected, match=f"already has its result at line {above + 11}"):
            settings.ours(settings.oid(f"on-{above}"), patch)


def test_hunk_without_an_index_line_that_fits_twice_applies_only_at_its_stated_line(settings):
    diff, base = without_index(settings.run("diff", "off-0", "on-0")), settings.oid("off-0")
    assert settings.ours(base, diff)["tree"] == settings.oid("on-0^{tree}")
    with pytest.raises(Rejected, match="is ambiguous"):
        settings.ours(settings.oid("off-7"), diff)
    with pytest.raises(Rejected, match="is ambiguous"):
        settings.ours(base, diff, unambiguous=True)


def test_hunk_that_fits_twice_is_ambiguous_if_another_hunk_needed_an_offset(settings):
    twin = settings.run("diff", "off-0", "on-0").partition(b"+++ b/app.ini\n")[2]
    moved = b"@@ -18,2 +18,2 @@\n-[staging]\n+[test]\n a\n"
    with pytest.raises(Rejected, match=r"hunk 1 .* is ambiguous"):
        settings.ours(settings.oid("off-9"), b"--- a/app.ini\n+++ b/app.ini\n" + twin + moved)


@pytest.mark.parametrize(
    "hunk", [b"@@ -5,2 +5,2 @@\n b\n-c\n+C\n", b"@@ -5,3 +11,3 @@\n b\n-c\n+C\n a\n"]
)
def test_hand_edited_ambiguous_hunk_applies_at_its_stated_line_if_the_files_blob_id_matches(
    repository, hunk
):
    index = b"index %b..1234567\n" % repository.oid("main:twice").encode()
    first = b"diff --git a/twice b/twice\n%b--- a/twice\n+++ b/twice\n" % index
    first += b"@@ -1,2 +1,3 @@\n a\n+new\n b\n"
    exact = first + b"@@ -5,3 +6,3 @@\n b\n-c\n+C\n a\n"
    ours = repository.ours(repository.tip, first + hunk)
    assert ours["tree"] == repository.apply(repository.tip, exact)
    assert "warnings" not in ours
    with pytest.raises(Rejected, match="fits at lines 1, 4, 7, 10 and 13"):
        repository.ours(repository.tip, without_index(first) + hunk)


def test_many_hunks_of_a_long_file_are_checked_within_the_limit_of_work(tmp_path):
    def lock(version):
        versions = enumerate([0] * 5 + [version] + [0] * 4)
        ten = "".join(f"{{\nname %(n)d.{place}\nversion {one}\n}}\n" for place, one in versions)
        return "".join(ten % {"n": number} for number in range(1000))

    work = WorkTree(tmp_path)
    for text in lock(1), lock(2), lock(1) + "end\n", lock(2) + "end\n":
        work.commit("lock", {"lock": text})
    work.git("repack", "-ad")
    locks = Patching(tmp_path, tmp_path / ".git")
    ours = locks.ours(locks.oid("main~"), locks.run("diff", "main~3", "main~2"))
    assert ours["tree"] == locks.oid("main^{tree}")


@pytest.mark.parametrize("line", [1, 9])
def test_unambiguous_hunk_is_applied_at_an_offset_with_a_warning(repository, line):
    diff = DIFF + b"@@ -%d,2 +9,2 @@\n line 4\n-line 5\n+five\n" % line
    ours = repository.ours(repository.base, diff, unambiguous=True)
    assert ours["tree"] == repository.apply(repository.base, DIFF + HUNK)
    assert ours["warnings"] == [f"hunk 1 of 'text', at line {line}, was applied at line 5"]
    with pytest.raises(Rejected, match="further down" if line == 1 else "no context below"):
        repository.ours(repository.base, diff)


def test_patch_that_appends_lines_is_refused_if_it_was_already_applied(repository):
    diff = DIFF + b"@@ -30 +30,2 @@\n line 29\n+end\n"
    with pytest.raises(Rejected, match="do not end the file"):
        repository.ours(repository.tip, diff, unambiguous=True)


OTHER_TOOLS = [
    b"--- text.orig\t2030-01-31 14:00:00.1 +0100\n+++ text\t2030-01-31 14:00:00.1 +0100\n" + HUNK,
    b"--- text   2030-01-31 14:00:00 +0100\n+++ text.new   2030-01-31 14:00:00 +0100\n" + HUNK,
    b"Index: p/text\n=====\n--- p.orig/text\n+++ p/text\n" + HUNK,
    b"--- p/text~\n+++ p/text\n" + HUNK + b"--- /dev/null\n+++ p/x\n@@ -0,0 +1 @@\n+x\n",
    b"--- text\t(revision 1)\n+++ text\t(working copy)\n" + HUNK,
    b"diff --git a/text b/text\n--- a/text\t(revision 1)\n+++ b/text\t(date 2)\n" + HUNK,
    b"--- a/x\n+++ b/x\n@@ -0,0 +1 @@\n+x\n",
    b"--- /dev/null\n+++ b/x\ty\t2030-01-31 14:00:00 +0100\n@@ -0,0 +1 @@\n+x\n",
    b"diff --git before/x y after/x y\nnew file mode 100664\n",
    b"diff --git a/text b/x\nrename old text\nrename new x\n",
    HEAD + b"\n" + BODY + FOOTERS[0],
    b"```diff\n" + DIFF + HUNK + b"```\n- spells a number\n",
]


@pytest.mark.parametrize("diff", OTHER_TOOLS, ids=range(len(OTHER_TOOLS)))
def test_the_diff_of_another_tool_gives_the_tree_of_git_apply(repository, diff):
    assert repository.ours(repository.base, diff)["tree"] == repository.apply(repository.base, diff)


def test_recursive_diff_of_two_folders_creates_and_deletes_files_as_git_apply_does(
    repository, tmp_path
):
    files = {"old/text": LINES, "new/text": LINES[7:], "old/emptied": "all\n", "new/a b": "new\n"}
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    command = ["env", "TZ=EST5", "diff", "-ruN", "old", "new"]
    diff = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stdout
    assert repository.ours(repository.base, diff)["tree"] == repository.apply(repository.base, diff)


def test_leading_folder_of_an_unprefixed_diff_path_is_not_stripped(repository):
    diff = b"--- %bgone/only\n+++ %bgone/only\n@@ -1 +1 @@\n-gone\n+here\n"
    ours = repository.ours(repository.base, diff % (b"", b""))
    assert ours["tree"] == repository.apply(repository.base, diff % (b"a/", b"b/"))


QUOTE = b"--- a/mode\n+++ b/mode\n@@ -1 +1 @@\n-same\n+quoted\n"
QUOTING = {
    "above the dashes": b"\n" + QUOTE + b"---\n 1 file changed\n\n" + DIFF + HUNK,
    "no dashes": b"\n" + QUOTE + b"\n" + DIFF + HUNK,
    "no dashes, text": b"\n" + QUOTE + b"That is all.\n" + DIFF + HUNK,
    "empty context": b"\n" + QUOTE.replace(b"1 +1", b"1,2 +1,2") + b"\n" + DIFF + HUNK,
    "no other diff": b"\n```\n" + QUOTE + b"```\n",
    "cover letter": b"\n" + QUOTE + b"\n---\nA (1):\n  s\n",
    "below quoted dashes": b"\nNot so:\n---\n" + QUOTE + b"\n" + DIFF + HUNK,
    "in the notes": b"\n---\nSince v1:\n" + QUOTE + b"\n" + DIFF + HUNK,
    "in the footer": b"\n" + BODY + b"-- \n" + QUOTE,
    "attachment": b"Content-Type: multipart/mixed; boundary=b\n\n--b\n\n%b--b\n\n%b\n--b--\n"
    % (QUOTE, DIFF + HUNK),
}


@pytest.mark.parametrize("name", QUOTING)
@pytest.mark.parametrize("mails", [False, True])
def test_a_diff_that_a_mail_quotes_is_not_applied(repository, name, mails):
    with pytest.raises(Rejected, match="may only quote the diff"):
        repository.ours(repository.base, HEAD + QUOTING[name], mails=mails)


@pytest.mark.parametrize(
    "kind",
    [
        b"multipart/mixed; boundary*=b; boundary*0=b",
        b"multipart/mixed; boundary*=idna''b",
        b"text/plain; charset*=a%00''b",
        pytest.param(b"text/plain; name*%b=a" % (b"1" * 5000), id="long number"),
    ],
)
def test_a_mime_parameter_that_the_library_cannot_parse_is_refused(repository, kind):
    with pytest.raises(Rejected, match=r"are damaged|not in the encoding"):
        repository.ours(repository.base, HEAD + b"Content-Type: %b\n\n" % kind + BODY, mails=True)


SAVED = {
    "CRLF": lambda patch: patch.replace(b"\n", b"\r\n"),
    "BOM": lambda patch: b"\xef\xbb\xbf" + patch,
    "UTF-16": lambda patch: patch.decode().replace("\n", "\r\n").encode("utf-16"),
}


@pytest.mark.parametrize("name", SAVED)
@pytest.mark.parametrize("mails", [False, True])
def test_patch_saved_on_windows_gives_the_same_result(repository, name, mails):
    command = ("format-patch", "--stdout", "-1") if mails else ("diff", "--binary", "main~2")
    patch = repository.run(*command, "main~", "--", "text", "dos", "ends", "binary")
    saved = repository.ours(repository.base, SAVED[name](patch), mails=mails)
    assert saved == repository.ours(repository.base, patch, mails=mails)


def test_patch_with_line_endings_altered_by_an_editor_is_refused(repository):
    diff = repository.run("show", "--format=", "main~2", "--", "dos")  # creates the file
    diff = re.sub(rb"\r?\n", b"\r\n", diff.replace(b"/dos", b"/other"))
    with pytest.raises(Rejected, match="'other' does not give the content"):
        repository.ours(repository.base, diff)


def new_file(path, mode=b"100644"):
    return b"diff --git a/%b b/%b\nnew file mode %b\n" % (path, path, mode)


REFUSED = {
    "has changed.*can't be applied": b"diff -r 1 bin\nBinary file bin has changed\n" + DIFF + HUNK,
    "binary type.*can't be applied": b"Cannot display: file marked as a binary type.\n"
    + DIFF
    + HUNK,
    "links.*can't be applied": DIFF + HUNK + b"Symbolic links a/l and b/l differ\n",
    "may mean 'folder/file' or 'file'": b"--- folder/file\n+++ folder/file\n" + HUNK,
    "may mean 'docs/x' or 'x'": b"--- /dev/null\n+++ docs/x\n@@ -0,0 +1 @@\n+x\n",
    "lost.*outside of the lines": DIFF + HUNK + b"---\n+lost\n",
    "hunk 2 of 'text', at line 5, does not apply": DIFF + HUNK + HUNK,
    "hunk 1 of 'text'.*no lines of context": DIFF + b"@@ -5,0 +6 @@\n+where\n",
    "hunk 1 of 'text'.*outside of the lines": DIFF + HUNK + b"\n+one more\n",
    "hunk 1 of 'text'.*fewer lines": DIFF + HUNK[:-8],
    "hunk 1 of 'text'.*is truncated": DIFF + HUNK[:-1],
    "'text'.*last newline": b"diff --git a/text b/x\nrename from text\nrename to x",
    "'text'.*no hunk follows": DIFF,
    "'x'.*does not fit its header": DIFF.replace(b"a/text b/text", b"a/x b/x") + HUNK,
    "'x'.*contradicts itself": new_file(b"x") + b"deleted file mode 100644\n",
    "there is no file 'x'": DIFF.replace(b"text", b"x") + HUNK,
    "'text'.*already exists": new_file(b"text"),
    "'text'.*more content": b"diff --git a/text b/text\ndeleted file mode 100644\n",
    "'x' does not give the content": new_file(b"x") + b"index 0000000..1234567\n",
    "'link'.*another kind": b"diff --git a/link b/link\nold mode 100644\nnew mode 100755\n",
    "'text' would be both": new_file(b"text/x"),
    "'ends' would be both": new_file(b"ends"),
    "'.GIT' is not allowed": new_file(b".GIT/config"),
    "'..' is not allowed": new_file(b"../x"),
    "empty part": new_file(b"a//b"),
    "break every clone": new_file(b"x", b"120000"),
    "mode '040000'": new_file(b"x", b"040000"),
    "submodule 'x' needs a commit id": new_file(b"x", b"160000"),
    "binary file 'x'": new_file(b"x") + b"Binary files /dev/null and b/x differ\n",
    "diff --cc": DIFF + HUNK + b"diff --cc x\n",
    "Submodule": b"Submodule m 1234567..89abcde:\n" + DIFF + HUNK,
    "holds no diff": b"hello\n",
}


@pytest.mark.parametrize("words", REFUSED)
def test_refusal_names_where_the_patch_fails(repository, words):
    with pytest.raises(Rejected, match=words):
        repository.ours(repository.base, REFUSED[words])


def test_a_tree_with_odd_modes_is_rewritten_as_git_does_and_only_for_a_change(repository):
    text, folder = (bytes.fromhex(repository.oid(f"main~2:{name}")) for name in ("text", "ends"))
    content = tree(("040000", b"ends", folder), ("100664", b"old", text), ("100664", b"text", text))
    write = "hash-object", "-w", "-t", "tree", "--literally", "--stdin"
    root = repository.run(*write, stdin=content).decode().strip()
    base = repository.run("commit-tree", "-m", "odd", root).decode().strip()
    repository.run("pack-objects", "--revs", ".git/objects/pack/pack", stdin=base.encode())
    odd = Patching(repository.path, repository.path / ".git")

    assert odd.ours(base, DIFF + HUNK)["tree"] == odd.apply(base, DIFF + HUNK)
    with pytest.raises(Rejected, match="would change nothing"):
        odd.ours(base, DIFF + HUNK.replace(b"five", b"line 5"))


def test_binary_patch_whose_content_mismatches_its_blob_id_is_refused(repository):
    diff = repository.run("diff", "--binary", "main~2", "main~", "--", "binary/new")
    other = repository.oid("main:twice").encode()
    with pytest.raises(Rejected, match="does not give the content"):
        repository.ours(repository.base, re.sub(rb"\.\.\w{40}", b".." + other, diff))


@pytest.mark.parametrize("limit", ["commits_max", "files_max", "bytes_max"])
def test_patch_over_the_commit_file_or_byte_limit_is_refused(repository, limit):
    mails = repository.run("format-patch", "--stdout", "-2", "main")
    with pytest.raises(LimitExceeded, match="the patch has more"):
        repository.ours(repository.base, mails, mails=True, **{limit: 1})


def test_randomly_corrupted_patch_is_either_applied_or_refused_cleanly(repository):
    mails, chance = repository.run("format-patch", "--stdout", "-2", "main"), random.Random(1)
    refused = 0
    for _ in range(300):
        at, put = chance.randrange(len(mails)), chance.choice([b"", b"\n", b"\0", b"\xff", b"9"])
        try:
            damaged = mails[:at] + put + mails[at + chance.choice([0, 1, 40]) :]
            repository.ours(repository.base, damaged, mails=True)
        except Rejected:
            refused += 1
    assert refused > 100
