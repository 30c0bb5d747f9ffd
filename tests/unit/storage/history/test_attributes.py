"""`.gitattributes` gives paths the attributes that git gives them, and archives are git's."""

import io
import random
import tarfile
import time

import pytest
from support.git import WorkTree
from support.repositories.packing import PackStore, git_bytes

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.history.archives.archive import write_archive
from quorepo.storage.history.archives.archive_files import Export
from quorepo.storage.history.archives.commit_names import Refs
from quorepo.storage.history.files.attributes import Attributes
from quorepo.storage.history.files.conversion import Conversion
from quorepo.storage.history.files.wildmatch import compile_wildcards
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import TooMuchWork

BOM = b"\xef\xbb\xbf"
FOLDERS = ["", "a/", "b/", "a/b/", "a/b/a/", "x y/", "a.c/"]
NAMES = ["f", "f.c", "ab.c", "F.C", "ü.txt", "x y.txt", "!f", "#f", "f.c.in", "[f]", ".c"]
PARTS = r"""* * ** ** *** a b f *.c *.txt ? f* *b*.c a.c f.* [a-f] [!a]* [[:upper:]].* [f \[f] \!f
!f \#f *.[ct]* x?y* f\ """
QUOTED = ['"x y.txt"', '"x y/"', '"\\303\\274.txt"', '"x y/*"', '"f', '"f\\q"', "# f", "[attr]"]
STATES = """export-ignore -export-ignore export-subst text -text text=auto !text eol=crlf eol=crlf
eol=lf crlf -crlf crlf=input ident binary -binary one two -one one=x bad$name filter=none text=odd
"""
PIECES = [
    *[b"line\n", b"line\n", b"line\r\n", b"\r", b"\0", b"\x01", b"\x1a", b"x" * 130, "ü".encode()],
    *[b"$Id$", b"$Id: old $", b"$Id: of another $", b"$Id:", b"$", b"$Format:%h %an$", b"$Format:"],
]


class Project:
    """Commits of exact bytes in a repository of git, and the same objects in a store."""

    def __init__(self, path):
        self.work, self.store = WorkTree(path / "git"), PackStore(path / "data")

    def git(self, *words, stdin=b""):
        return git_bytes(*words, cwd=self.work.path, stdin=stdin)

    def commit(self, files, message=b"m\n", when=b"1700000000 +0000", start=b"", header=b""):
        people = b"author \xc3\xbc U <A@old.org> %b\ncommitter C <c@x.org> %b\n" % (when, when)
        stream = b"commit refs/heads/main\n%b%bdata %d\n%b\n" % (
            people,
            header,
            len(message),
            message,
        )
        stream += start and b"from %b\n" % start
        for name, content in files.items():
            stream += b'M 100644 inline "%b"\ndata %d\n%b\n' % (
                name.encode(),
                len(content),
                content,
            )
        self.git("fast-import", "--quiet", "--force", stdin=stream)

    def oid(self, name):
        return bytes.fromhex(self.git("rev-parse", name).decode())

    def history(self, budget=None):
        self.store.add(self.git("pack-objects", "--all", "--stdout", "-q"))
        return History(self.store.packs, budget=budget)

    def archives(self, bytes_max=1 << 24):
        """Ours and git's, as names and contents in their order."""
        listed = self.git("for-each-ref", "--format=%(refname) %(objectname) %(*objectname)")
        rows = [line.split(" ") for line in listed.decode().splitlines()]
        refs = [(n.encode(), bytes.fromhex(o), bytes.fromhex(p) or None) for n, o, p in rows]
        tree, out = self.oid("main^{tree}"), io.BytesIO()
        write_archive(
            self.history(),
            tree,
            out,
            kind="tar",
            prefix=b"",
            moment=0,
            comment="",
            bytes_max=bytes_max,
            export=Export(tree, b"", self.oid("main"), Refs(refs, b"refs/heads/main")),
        )
        return entries(out.getvalue()), entries(self.git("archive", "main"))


def entries(archive):
    if not archive[1024:].strip(b"\0"):
        return []
    with tarfile.open(fileobj=io.BytesIO(archive)) as opened:
        return [(e.name, e.isfile() and opened.extractfile(e).read()) for e in opened]


def random_files(chance):
    def line():
        pattern = "/".join(chance.choices(PARTS.split(), k=chance.choice([1, 1, 1, 2, 3])))
        pattern = chance.choice(["", "", "/"]) + pattern + chance.choice(["", "", "", "/"])
        other = chance.choice([*QUOTED, "[attr]one", "[attr]two", "[attr]one", "[attr]binary"])
        words = [other if chance.random() < 0.3 else pattern, *chance.sample(STATES.split(), 2)]
        return (
            chance.choice(["", " "])
            + chance.choice(" \t").join(words)
            + chance.choice(["\n", "\r\n"])
        )

    files = {
        folder + name: b"".join(chance.choices(PIECES, k=chance.randrange(6)))
        for folder in FOLDERS
        for name in chance.sample(NAMES, 6)
    }
    for folder in ["", *chance.sample(FOLDERS[1:], 3)]:
        text = "".join(line() for _ in range(12)).encode()
        files[folder + ".gitattributes"] = chance.choice([b"", BOM]) + text
    return files


SEEDS = [*range(6), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 100))]


@pytest.mark.parametrize("seed", SEEDS)
def test_random_gitattributes_behave_as_in_git(tmp_path, seed):
    project, files = Project(tmp_path), random_files(random.Random(seed))
    project.commit(files)
    ours, gits = project.archives()
    assert ours == gits

    for name, content in files.items():
        (project.work.path / name).parent.mkdir(parents=True, exist_ok=True)
        (project.work.path / name).write_bytes(content)
    told = project.git("check-attr", "--all", "-z", "--", *files).split(b"\0")
    history, tree = project.history(), project.oid("main^{tree}")
    attributes, words = Attributes(history, tree), {True: b"set", False: b"unset"}
    assert set(zip(told[::3], told[1::3], told[2::3], strict=False)) == {
        (path, name, words.get(value, value))
        for path in map(str.encode, files)
        for name, value in attributes.of(path).items()
        if value is not None
    }

    for name, oid in zip(files, project.git("hash-object", "--", *files).split(), strict=True):
        stored = Conversion.of(attributes.of(name.encode())).to_repository(files[name], b"")
        assert history.objects.object_format.object_id(b"blob", stored).hex().encode() == oid, name


def test_working_tree_encodings_match_git(tmp_path):
    names = "UTF-16 utf16 UTF-16LE UTF-16BE UTF-16LE-BOM UTF-16BE-BOM UTF-32 UTF-32BE UCS-2LE "
    names += "ISO-8859-1 latin1 CP1252 windows-1251 windows-874 SHIFT-JIS UTF-8 zlib unknown"
    rules = [f"*.{name} eol=crlf working-tree-encoding={name}\n" for name in names.split()]
    texts = {
        "latin": "grün\n".encode(),
        "kana": "テスト\n".encode(),
        "thai": "ก\n".encode(),
        "bad": b"\xff\n",
        "empty": b"",
    }
    files = {f"{kind}.{name}": text for name in names.split() for kind, text in texts.items()}
    project = Project(tmp_path)
    project.commit({**files, ".gitattributes": "".join(rules).encode()})
    ours, gits = project.archives()
    expected = dict(gits)
    # We follow glibc. A git with GNU libiconv picks another byte order, and lacks the alias utf16.
    for kind in ("latin", "kana", "thai"):
        for name in ("UTF-16", "UTF-32"):
            expected[f"{kind}.{name}"] = expected[f"{kind}.{name}"].decode(name).encode(name)
        expected[f"{kind}.utf16"] = expected[f"{kind}.UTF-16"]
    assert ours == list(expected.items())


FORMATS = """%H %h %T %t %P %p|%an %ae %al %aN %aE %aL %cn %ce %cN|%ad %aD %ai %aI %as %at
%cd %cI %ct|%d|%D|%s|%f|%b|%B|%e|%n%%%x41%x2c|%m %N %S %G? %GS%GK %gd %z %aq %(nothing) %x4 100%
%Cred%h%Creset%C(auto)%C(bold blue)|a%+s|a% s|a%n%n%-GS|a%+GS
%<(12)%an.|%>(12)%an.|%><(12)%an.|%<(7,trunc)%s|%<(7,ltrunc)%s|%<(8,mtrunc)%s|%<(2)%s
%w(0,4,2)%s%n%s|%w(16,1,3)%s.%s%w()%s|%(trailers)|%(trailers:only,unfold)|%(trailers:odd)
%(trailers:key=fixes,valueonly,separator=%x2C)|%(trailers:keyonly)
%(trailers:key_value_separator=~)"""
MESSAGE = (
    b"\nFix: the... sky.\nagain \n\n\nBody\n\nFixes: 1\n 2\nfixes:3\nwords\nSigned-off-by: C\n"
)


@pytest.mark.parametrize(
    ("message", "when", "header"),
    [
        (MESSAGE, b"1699000000 -0330", b""),
        (b"gr\xfcn: no trailer", b"86400 +1400", b"encoding ISO-8859-1\n"),
        (b"", b"99999999999 +0100", b""),
    ],
)
def test_placeholders_expand_as_in_git(tmp_path, message, when, header):
    project = Project(tmp_path)
    project.commit(
        {
            ".gitattributes": b"f* export-subst\n",
            ".mailmap": b"New <n@new.org> <a@OLD.org>\nCe <c@x.org>\n",
        }
    )
    project.git("checkout", "-q", "main", "--", ".mailmap")
    formats = FORMATS.replace("\n", "|").split("|")
    files = {f"f{n}": f"is $Format:{text}$ $".encode() for n, text in enumerate(formats)}
    project.commit(files, message, when, b"main^0", header)
    for words in (
        ["tag", "v1"],
        ["tag", "-am", "m", "v2"],
        ["branch", "z"],
        ["update-ref", "refs/pull/1/head", "main"],
    ):
        project.git(*words)
    ours, gits = project.archives()
    if header:  # git converts the file to the commit's encoding; ours stays in UTF-8
        gits = [(name, content.decode("latin-1").encode()) for name, content in gits]
    assert ours == gits


@pytest.mark.parametrize(
    "options",
    [
        "",
        ":tags",
        ":tags=true,match=*[0-9]*",
        ":abbrev=0",
        ":abbrev=12,exclude=v2*",
        ":match=none",
        ":tags,match=here",
    ],
)
def test_describe_names_the_tag_that_git_names(tmp_path, options):
    project = Project(tmp_path)
    files = {
        ".gitattributes": b"* export-subst\n",
        "f": f"$Format:%(describe{options})$\n".encode() * 2,
    }
    for number, tag in enumerate(["-amm v1", "-amm v2/rc", "light3", "here"]):
        project.commit(files, when=b"170000000%d +0000" % number, start=b"main^0" * bool(number))
        project.git("tag", *tag.split())
    ours, gits = project.archives()
    assert ours == gits


@pytest.mark.parametrize("hours", [-50, 5, 60, 500, 5000, 20_000, 90_000])
def test_relative_dates_match_git(tmp_path, monkeypatch, hours):
    now = 1_700_000_000
    project = Project(tmp_path)
    files = {".gitattributes": b"f export-subst\n", "f": b"$Format:%ar|%ch$"}
    project.commit(files, when=b"%d +0100" % (now - hours * 3600))
    monkeypatch.setattr(time, "time", lambda: now)
    clock = {"GIT_TEST_DATE_NOW": str(now), "TZ": "UTC"}
    gits = project.work.git("log", "--format=format:%ar|%ch", environment=clock).stdout
    assert dict(project.archives()[0])["f"].decode() == gits


def test_export_subst_expansions_count_against_the_archive_size_limit(tmp_path):
    project = Project(tmp_path)
    project.commit({".gitattributes": b"f export-subst\n", "f": b"$Format:%<(9999)%h$" * 100})
    with pytest.raises(LimitExceeded):
        project.archives(bytes_max=100_000)


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        (b"*a" * 1000 + b"b", b"a" * 4000),
        (b"**/a/" * 400 + b"b", b"a/" * 2000),
        (b"**/*a*a/" * 250 + b"b", b"aaa/" * 1000),
    ],
    ids=["stars", "folders", "both"],
)
def test_a_hostile_pattern_takes_little_time(pattern, path):
    started = time.process_time()
    assert not compile_wildcards(pattern).match(path)
    assert compile_wildcards(pattern).match(path + b"b")
    assert time.process_time() - started < 2


def test_a_large_file_of_attributes_is_left_to_a_worker(tmp_path):
    project = Project(tmp_path)
    project.commit({".gitattributes": b"*a* text\n" * 20_000})
    with pytest.raises(TooMuchWork):
        Attributes(project.history(budget=1500), project.oid("main^{tree}"))
