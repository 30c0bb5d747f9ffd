"""Stored packs sent whole: when they are, and that nothing invisible is among them."""

import hashlib
import random
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import asdict
from support.git import git
from support.git_http import StoredRepository
from support.repositories.thresholds import set_thresholds

from quorepo.storage.git.builder import closed_pack
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.git.protocol.upload_pack import included_tags
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.packs.pack_roots import PackRoots
from quorepo.storage.packs.pack_set import PackCache


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """30 commits on main in one pack, and two branches off it."""
    set_thresholds(monkeypatch, whole_objects_min=1, reference_bytes_min=0)
    folder = tmp_path / "source.git"
    git("init", "--quiet", "--bare", "--initial-branch=main", str(folder))
    add(folder, "main", range(30))
    git("branch", "side", "main~3", cwd=folder)
    git("repack", "-adq", cwd=folder)
    return folder


def add(folder: Path, branch: str, numbers: range, more: str = "") -> None:
    """Commits that add a file each, with its number and `more` in it."""
    stream = []
    for number in numbers:
        stream.append(f"commit refs/heads/{branch}\ncommitter C <c@x> {number} +0000\ndata 1\nc\n")
        if number == numbers.start and number:
            stream.append("from refs/heads/main^0\n")
        stream.append(f"M 644 inline f{number}\ndata {4 + len(more)}\n{number:04}{more}\n")
    git(
        "-c", "fastimport.unpackLimit=0", "fast-import", "--quiet",
        cwd=folder, stdin="".join(stream).encode(),
    )  # fmt: skip


def clone(repository: StoredRepository, **options: Any) -> dict[str, Any]:
    """The built answer to a clone of everything, its bytes under `pack`."""
    view = repository.view()
    wants = options.pop("wants", view.tips())
    fields = {"version": 2, "done": True, "ofs_delta": True, "thin_pack": True, **options}
    request = FetchRequest(wants=tuple(wants), **fields)
    negotiation = repository.run_job(Negotiate(request, view.tips(), []))
    out, tags = repository.out_folder / "answer.pack", included_tags(request, view)
    job = BuildPack(request, negotiation, view.tips(), tags, out, by_reference=True)
    answer = asdict(repository.run_job(job))
    pieces = [Path(path).read_bytes()[start:end] for path, start, end in answer["parts"]]
    pack = b"".join(pieces)
    if not answer["is_sealed"]:
        pack += hashlib.sha1(pack, usedforsecurity=False).digest()
    assert len(pack) == answer["pack_bytes"]
    answer["out_exists"] = out.exists()
    out.unlink(missing_ok=True)
    answer["oids"] = oids_of(pack, repository.out_folder)
    assert len(answer["oids"]) == answer["objects"]
    return answer


def oids_of(pack: bytes, folder: Path) -> set[str]:
    file = folder / "check.pack"
    file.write_bytes(pack)
    git("index-pack", "-o", str(file.with_suffix(".idx")), str(file), cwd=folder)
    shown = git("show-index", cwd=folder, stdin=file.with_suffix(".idx").read_bytes()).stdout
    return {line.split()[1] for line in shown.splitlines()}


def reached(folder: Path, *revisions: str) -> set[str]:
    listed = git("rev-list", "--objects", "--no-object-names", *revisions, cwd=folder)
    return set(listed.stdout.split())


def test_clone_of_a_single_pack_references_the_stored_file_without_copying(
    source: Path, tmp_path: Path
) -> None:
    repository = StoredRepository(source, tmp_path / "data")
    answer = clone(repository)
    [stored] = (source / "objects/pack").glob("*.pack")
    [[path, start, end]] = answer["parts"]
    assert Path(path).read_bytes() == stored.read_bytes()
    assert (start, end) == (0, stored.stat().st_size)
    assert answer["is_sealed"]
    assert not answer["out_exists"]


def test_newer_objects_are_appended_to_the_reused_pack(source: Path, tmp_path: Path) -> None:
    add(source, "later", range(40, 45))
    git("tag", "-m", "t", "v1", "main", cwd=source)
    git("repack", "-dq", cwd=source)
    repository = StoredRepository(source, tmp_path / "data")
    answer = clone(repository, include_tag=True)
    first = repository.objects().packs[0]
    assert answer["parts"][1] == (first.path, 12, first.entries_end)
    assert answer["oids"] == reached(source, "--all")
    later = bytes.fromhex(git("rev-parse", "later", cwd=source).stdout.strip())
    tag = git("rev-parse", "v1", cwd=source).stdout.strip()
    assert tag in clone(repository, wants=[later], include_tag=True)["oids"]
    assert clone(repository, wants=[later])["oids"] == reached(source, "--all") - {tag}


@pytest.mark.parametrize("spec", ["blob:none", "tree:0"])
def test_blobless_and_treeless_clones_reuse_part_of_the_stored_pack(
    source: Path, tmp_path: Path, spec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(source, "later", range(40, 45))
    git("repack", "-dq", cwd=source)
    repository = StoredRepository(source, tmp_path / "data")
    wanted = reached(source, f"--filter={spec}", "--all")
    fetched = parse_filter(spec.encode())
    monkeypatch.setattr(closed_pack, "pack_roots", look := Mock(wraps=pack_roots))
    assert clone(repository, filter=fetched)["oids"] == wanted
    assert look.called == (spec == "blob:none")  # that would look at all trees
    clone(repository)
    answer = clone(repository, filter=fetched)
    assert answer["oids"] == wanted
    assert answer["packs"], "the start of the stored pack is named, not copied"


@pytest.mark.parametrize("hashed_bytes_max", [0, 1 << 20])
def test_clone_of_concatenated_packs_gets_a_precomputed_checksum_only_below_a_size_limit(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hashed_bytes_max: int
) -> None:
    set_thresholds(monkeypatch, whole_objects_min=1 << 20, hashed_bytes_max=hashed_bytes_max)
    add(source, "later", range(40, 45))
    git("repack", "-dq", cwd=source)
    answer = clone(StoredRepository(source, tmp_path / "data"))
    named = [not Path(path).name.startswith("answer") for path, _, _ in answer["parts"]]
    assert named == [False, True, True, *([False] if hashed_bytes_max else [])]
    assert answer["is_sealed"] == bool(hashed_bytes_max)
    assert answer["oids"] == reached(source, "--all")


def test_clone_is_complete_if_a_large_pack_follows_one_with_more_objects(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A push of a few small files and one of a large file: every clone was broken off."""
    set_thresholds(monkeypatch, whole_objects_min=1 << 20, reference_bytes_min=20_000)
    add(source, "large", range(1), random.Random(1).randbytes(20_000).hex())
    answer = clone(StoredRepository(source, tmp_path / "data"))
    named = [not Path(path).name.startswith("answer") for path, _, _ in answer["parts"]]
    assert named == [False, True, False]
    assert answer["oids"] == reached(source, "--all")


def test_a_pack_with_a_hidden_or_deleted_branch_is_not_sent_whole(
    source: Path, tmp_path: Path
) -> None:
    add(source, "secret", range(50, 52))
    git("repack", "-adq", cwd=source)
    secret = reached(source, "secret", "^main")
    assert len(secret) == 6
    repository = StoredRepository(source, tmp_path / "data", (b"refs/heads/secret",))
    assert not clone(repository)["oids"] & secret
    shown = StoredRepository(source, tmp_path / "shown")
    assert clone(shown)["oids"] >= secret
    git("branch", "-D", "secret", cwd=source)
    assert not clone(shown)["oids"] & secret


def test_fetch_of_an_old_commit_does_not_get_the_whole_pack(source: Path, tmp_path: Path) -> None:
    git("branch", "old", "main~25", cwd=source)
    repository = StoredRepository(source, tmp_path / "data")
    old, main = (git("rev-parse", name, cwd=source).stdout.strip() for name in ("old", "main"))
    assert clone(repository, wants=[bytes.fromhex(old)])["oids"] == reached(source, "old")
    near = git("rev-parse", "main~1", cwd=source).stdout.strip()
    assert clone(repository, wants=[bytes.fromhex(near)])["oids"] == reached(source, main)


def test_shallow_and_incremental_fetches_do_not_get_the_whole_pack(
    source: Path, tmp_path: Path
) -> None:
    repository = StoredRepository(source, tmp_path / "data")
    assert clone(repository, ofs_delta=False)["oids"] == reached(source, "--all")
    # Two commits, two trees, and the files of the larger one.
    assert len(clone(repository, depth=1)["oids"]) == 2 + 2 + 30
    main = bytes.fromhex(git("rev-parse", "main", cwd=source).stdout.strip())
    had = bytes.fromhex(git("rev-parse", "main~1", cwd=source).stdout.strip())
    assert len(clone(repository, wants=[main], haves=(had,), thin_pack=False)["oids"]) == 3


def test_root_objects_of_a_pack_are_cached_in_a_file_that_is_rebuilt_if_damaged(
    source: Path, tmp_path: Path
) -> None:
    git("tag", "-m", "t", "v1", "main", cwd=source)
    git("repack", "-adq", cwd=source)
    repository = StoredRepository(source, tmp_path / "data")

    def fresh() -> PackRoots:
        objects = repository.description().open(PackCache())
        return pack_roots(objects, objects.packs[0])

    tag = git("rev-parse", "v1", cwd=source).stdout.strip()
    assert fresh() == PackRoots(True, (), (bytes.fromhex(tag),), has_ref_deltas=False)
    [path] = (tmp_path / "data").glob("groups/1/repositories/*/objects/info/*.roots")
    content = path.read_bytes()
    for damage in (b"", content[:-1], content[:30] + b"\0" + content[31:], content[:44]):
        path.write_bytes(damage)
        assert fresh() == PackRoots(True, (), (bytes.fromhex(tag),), has_ref_deltas=False)
        assert path.read_bytes() == content


def test_pack_that_refers_to_another_pack_is_not_reusable_whole(
    source: Path, tmp_path: Path
) -> None:
    add(source, "later", range(40, 45))
    repository = StoredRepository(source, tmp_path / "data")
    objects = repository.objects()
    usable = [pack_roots(objects, pack).is_usable for pack in objects.packs]
    assert sorted(usable) == [False, True]


def test_fetch_job_lists_its_output_file_for_cleanup_if_it_is_killed(
    source: Path, tmp_path: Path
) -> None:
    """The pool removes this file when it kills the job."""
    repository = StoredRepository(source, tmp_path / "data")
    tips, folder = repository.view().tips(), repository.out_folder
    request = FetchRequest(2, tuple(tips), done=True)
    negotiation = repository.run_job(Negotiate(request, tips, []))
    job = BuildPack(request, negotiation, tips, [], folder / "answer.pack")
    before = set(folder.iterdir())
    repository.run_job(job)
    assert set(folder.iterdir()) - before == set(job.abandoned_files())
