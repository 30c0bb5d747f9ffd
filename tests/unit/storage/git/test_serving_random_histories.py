"""Depths and filters give exactly what git's server sends, and some rare packs are served right.

The oracle is `git upload-pack --stateless-rpc` on the same repository, given the same bytes.
`test_any_fetch.py` covers haves, hidden refs and the ways in which packs are stored.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.git import BARE, ENVIRONMENT, git
from support.git_http import StoredRepository
from support.repositories.thresholds import TINY, set_thresholds

from quorepo.storage.git.protocol.pktline import FLUSH, Marker, PktLineReader, encode
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import OFS_DELTA, REF_DELTA, PackFile

PATHS = ("a", "b", "d/a", "d/e/f", "d/e/g", "h/i")
TEXT = "".join(f"line {number}\n" for number in range(60))
CONFIG = ("uploadpack.allowAnySHA1InWant=true", "uploadpack.allowFilter=true")


@dataclass(frozen=True)
class Change:
    """One commit: parents as indexes of commits before it, seconds, files (None: deleted)."""

    parents: tuple[int, ...]
    date: int
    files: tuple[tuple[str, int | None], ...]


@st.composite
def histories(draw: st.DrawFn) -> list[Change]:
    changes: list[Change] = []
    for number in range(draw(st.integers(1, 9))):
        parents = draw(
            st.lists(st.integers(0, number - 1), unique=True, max_size=3) if number else st.just([])
        )
        # Committers' clocks disagree now and then.
        date = 1_700_000_000 + number * 100 + draw(st.sampled_from([0, 0, 0, -5000, 5000]))
        files = draw(
            st.lists(
                st.tuples(st.sampled_from(PATHS), st.one_of(st.none(), st.integers(0, 6))),
                max_size=4,
                unique_by=lambda file: file[0],
            )
        )
        changes.append(Change(tuple(parents), date, tuple(files)))
    return changes


def make(changes: list[Change], tagged: list[int], folder: Path) -> list[str]:
    """A bare repository with one branch per commit, in one pack per half; returns the commits."""
    git("init", "--quiet", "--bare", "--initial-branch=b0", str(folder))
    for part in (range(0, len(changes), 2), range(1, len(changes), 2)):
        numbers = range(max(part, default=-1) + 1) if part.start == 0 else range(len(changes))
        stream = []
        for number in numbers:
            change = changes[number]
            stream.append(f"commit refs/heads/b{number}\nmark :{number + 1}\n")
            stream.append(f"committer C <c@x> {change.date} +0000\ndata 1\n{number}")
            for position, parent in enumerate(change.parents):
                stream.append(f"\n{'merge' if position else 'from'} :{parent + 1}")
            for path, content in change.files:
                if content is None:
                    stream.append(f"\nD {path}")
                else:
                    text = TEXT.replace(f"line {content * 9}\n", f"LINE {content} {path}\n")
                    stream.append(f"\nM 644 inline {path}\ndata {len(text)}\n{text}")
            stream.append("\n")
        for number in tagged:
            if number in numbers:
                stream.append(f"tag t{number}\nfrom :{number + 1}\n")
                stream.append("tagger T <t@x> 1700000000 +0000\ndata 1\nt\n")
        git(
            "-c", "fastimport.unpackLimit=0", "fast-import", "--quiet", "--force", "--done",
            cwd=folder, stdin=("".join(stream) + "done\n").encode(),
        )  # fmt: skip
    heads = git("for-each-ref", "--format=%(refname:short) %(objectname)", "refs/heads", cwd=folder)
    found = dict(line.split() for line in heads.stdout.splitlines())
    return [found[f"b{number}"] for number in range(len(changes))]


@contextmanager
def stored(
    changes: list[Change], tagged: list[int]
) -> Iterator[tuple[StoredRepository, list[str]]]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        commits = make(changes, tagged, folder / "source")
        yield StoredRepository(folder / "source", folder / "data"), commits


def ask(lines: list[str], haves: list[str]) -> bytes:
    wants = b"".join(encode(line.encode() + b"\n") for line in lines)
    tail = b"".join(encode(f"have {oid}\n".encode()) for oid in haves)
    return wants + FLUSH + tail + encode(b"done\n")


def answer_of_git(stored: StoredRepository, body: bytes) -> bytes:
    options = [part for setting in CONFIG for part in ("-c", setting)]
    done = subprocess.run(
        ["git", *options, "upload-pack", "--stateless-rpc", str(stored.source)],
        input=body, env=ENVIRONMENT, capture_output=True, check=False,
    )  # fmt: skip
    return done.stdout


def split(answer: bytes) -> tuple[set[bytes], bytes]:
    """(shallow lines, pack) of an answer without side-band."""
    reader = PktLineReader()
    reader.feed(answer)
    shallow: set[bytes] = set()
    while (packet := reader.next_packet()) is not None:
        if isinstance(packet, Marker):
            continue
        if b"shallow" in packet:
            shallow.add(packet.strip())
        elif not packet.endswith(b"common\n"):
            break
    return shallow, reader.take_rest()


def oids_of(pack: bytes, folder: Path) -> set[str]:
    """Fails when the pack does not stand alone."""
    file = folder / f"check-{len(pack)}.pack"
    file.write_bytes(pack)
    git("index-pack", "-o", str(file.with_suffix(".idx")), str(file), cwd=folder)
    index = PackFile(file, file.with_suffix(".idx"), b"", ObjectFormat.SHA1)
    return {oid.hex() for oid in index.iter_oids()}


def pack_of(stored: StoredRepository, lines: list[str], *options: str) -> bytes:
    """What `git pack-objects` makes of these objects or revisions."""
    return subprocess.run(
        ["git", "pack-objects", "--stdout", "-q", *options], input="\n".join(lines).encode(),
        cwd=stored.source, env=ENVIRONMENT | BARE, capture_output=True, check=True,
    ).stdout  # fmt: skip


def closure(stored: StoredRepository, wants: list[str]) -> set[str]:
    listing = git(
        "rev-list", "--objects", "--no-object-names", "--stdin", cwd=stored.source,
        stdin="\n".join(wants).encode(),
    )  # fmt: skip
    return {*listing.stdout.split(), *wants}


# `QUOREPO_EXAMPLES=500 pytest …` looks longer.
HISTORY = settings(
    max_examples=int(os.environ.get("QUOREPO_EXAMPLES", "25")),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)


DEEPEN = st.one_of(
    st.integers(1, 5).map(lambda depth: [f"deepen {depth}"]),
    st.integers(-3, 12).map(lambda step: [f"deepen-since {1_700_000_000 + step * 100}"]),
    st.integers(0, 8).map(lambda number: [f"deepen-not b{number}"]),
)
FILTERS = st.one_of(
    st.sampled_from(["blob:none", "blob:limit=500", "combine:tree:2+blob:none"]),
    st.integers(0, 3).map(lambda depth: f"tree:{depth}"),
    st.sampled_from(["tree", "blob", "commit"]).map(lambda kind: f"object:type={kind}"),
)


@given(changes=histories(), data=st.data())
@HISTORY
def test_depths_and_filters_give_the_same_objects_as_git(
    changes: list[Change], data: st.DataObject
) -> None:
    number = st.integers(0, len(changes) - 1)
    tagged = data.draw(st.lists(number, unique=True, max_size=2), label="tagged")
    with stored(changes, tagged) as (repository, commits):
        wants = [
            commits[n] for n in data.draw(st.lists(number, min_size=1, max_size=3), label="wants")
        ]
        lines = [f"want {oid}" for oid in wants]
        lines[0] += " ofs-delta filter" + data.draw(
            st.sampled_from(["", " include-tag"]), label="tags"
        )
        deepen = data.draw(st.one_of(st.just([]), DEEPEN), label="deepen")
        filters = data.draw(
            st.one_of(st.just([]), FILTERS.map(lambda f: [f"filter {f}"])), label="filter"
        )
        if any(change.date % 100 or abs(change.date - 1_700_000_000) > 2000 for change in changes):
            # Where dates lie, git and we may draw another border in time; both are right.
            deepen = [line for line in deepen if not line.startswith("deepen-since")]
        body = ask([*lines, *deepen, *filters], [])
        ours, theirs = repository.answer(0, body), answer_of_git(repository, body)
        if ours[4:8] == b"ERR ":
            assert b"PACK" not in theirs, (ours, theirs)
            return
        our_shallow, our_pack = split(ours)
        their_shallow, their_pack = split(theirs)
        sent = oids_of(our_pack, repository.out_folder)
        assert sent == oids_of(their_pack, repository.out_folder)
        # git also names ends that it does not send.
        plain = split(answer_of_git(repository, ask([*lines, *deepen], [])))[1]
        reached = oids_of(plain, repository.out_folder)
        assert our_shallow == {one for one in their_shallow if one[8:].decode() in reached}


def test_client_without_ofs_delta_gets_none() -> None:
    """And one without thin-pack gets no delta whose base it would have to have."""
    changes = [
        Change((number - 1,) if number else (), 1_700_000_000 + number, (("a", number % 7),))
        for number in range(9)
    ]
    with stored(changes, []) as (repository, commits):
        kinds = {}
        for capability in ("", " ofs-delta"):
            body = ask([f"want {commits[-1]} agent=x{capability}"], [commits[2]])
            pack = split(repository.answer(0, body))[1]
            oids_of(pack, repository.out_folder)
            file = repository.out_folder / f"check-{len(pack)}.pack"
            packed = PackFile(file, file.with_suffix(".idx"), b"", ObjectFormat.SHA1)
            kinds[capability] = {packed.header(o).type_num for o in packed.iter_offsets()}
        assert OFS_DELTA not in kinds[""]
        assert REF_DELTA not in kinds[" ofs-delta"]
        assert {REF_DELTA} <= kinds[""]
        assert {OFS_DELTA} <= kinds[" ofs-delta"]


def line_of_commits(count: int) -> list[Change]:
    return [Change((n - 1,) if n else (), 1_700_000_000 + n, (("a", n),)) for n in range(count)]


def test_thin_fetch_that_reuses_part_of_a_pack_is_smaller_and_sends_no_object_twice(
    monkeypatch,
) -> None:
    with stored(line_of_commits(5), []) as (repository, commits):
        source = repository.source
        git("repack", "-adfq", "--window=0", cwd=source)
        # A commit outside that pack, whose tree and file are in it.
        revert = git("commit-tree", "-m", "x", "-p", "b4", "b2^{tree}", cwd=source).stdout.strip()
        git("branch", "revert", revert, cwd=source)
        git("repack", "-dq", cwd=source)
        repository.refresh()
        set_thresholds(monkeypatch, **TINY)
        objects = repository.objects()
        for pack in objects.packs:
            write_pack_changes(objects, pack)
        whole, thin = (
            split(repository.answer(0, ask([f"want {revert} {more}"], commits[:1])))[1]
            for more in ("ofs-delta", "ofs-delta thin-pack")
        )
        had = closure(repository, commits[:1])
        lacking = closure(repository, [revert]) - had
        assert int.from_bytes(thin[8:12], "big") == len(lacking)
        assert len(thin) < len(whole)
        client = repository.out_folder / "client"
        git("init", "--quiet", "--bare", str(client))
        for pack in (pack_of(repository, sorted(had)), thin):
            git("index-pack", "--strict", "--stdin", "--fix-thin", cwd=client, stdin=pack)
        git("rev-list", "--objects", revert, cwd=client)


def test_base_stored_after_its_delta_is_sent_before_it() -> None:
    """As in a thin pack that was completed."""
    with stored(line_of_commits(3), []) as (repository, commits):
        source, folder = repository.source, repository.source / "objects/pack"
        base = git("rev-parse", "b0:a", cwd=source).stdout.strip()
        rest = pack_of(repository, sorted(closure(repository, commits[:1]) - {base}))
        thin = pack_of(repository, ["b2", "^b0", ""], "--revs", "--thin", "--no-reuse-delta")
        former = list(folder.iterdir())
        for pack in (rest, thin):
            git("index-pack", "--stdin", "--fix-thin", cwd=source, stdin=pack)
        for file in former:
            file.unlink()
        repository.refresh()
        pack = split(repository.answer(0, ask([f"want {commits[1]} ofs-delta"], [])))[1]
        assert oids_of(pack, repository.out_folder) == closure(repository, commits[1:2])
