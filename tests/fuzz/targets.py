"""What the fuzzer calls, each with seeds that are made here. Knows nothing of atheris.

A target takes bytes. It returns, or raises one of `REFUSALS`; anything else is a finding. Targets
add the lengths, checksums and compression themselves, which a mutation would only break.
"""

import base64
import contextlib
import functools
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import asyncssh
import pysequoia
from support.git import WorkTree
from support.git_http import StoredRepository
from support.patches import Patching
from support.repositories import packing

from quorepo.rpc.edge.access.users_file import ssh_key
from quorepo.rpc.edge.grpc.services.common import read_messages
from quorepo.storage import errors
from quorepo.storage.git.protocol.bundle_header import BundleHeaderParser
from quorepo.storage.git.protocol.pktline import PACKET_BYTES_MAX, encode
from quorepo.storage.git.protocol.receive_pack import ReceivePackParser
from quorepo.storage.git.signatures import signature_formats
from quorepo.storage.git.signatures.commit_signatures import with_signature
from quorepo.storage.history.history_source import History
from quorepo.storage.history.rules.signed_commits import signature_problem
from quorepo.storage.history.text.commit_fields import fields_of, trailers
from quorepo.storage.lfs_pointer import parse_pointer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, OFS_DELTA, REF_DELTA, TAG, TREE, PackFile
from quorepo.storage.verify import fsck_blobs, fsck_policy
from quorepo.storage.verify.ingest import ingest_bytes

# By exact type: the other errors blame the node, or its stored data.
REFUSALS = (
    errors.Rejected,
    errors.InvalidArgument,
    errors.NotFound,
    errors.LimitExceeded,
    errors.CorruptPack,
)
_NEXT_ENTRY = b"\xfe\xfd"
_TEXT = "".join(f"line {number}\n" for number in range(20))
_NOISE = b"\0" + random.Random(0).randbytes(300)
_LIMITS = StorageLimits(object_bytes_max=2**20)
_LENIENT = fsck_policy.FsckPolicy(
    dict.fromkeys(filter(fsck_policy.can_be_relaxed, fsck_policy._DEFAULTS), "warn")
)

Target = tuple[Callable[[bytes], object], list[bytes]]


def all_targets(folder: Path) -> dict[str, Target]:
    """Returns each target with its seeds, by name. Keeps a small repository in `folder`."""
    work = _history(folder / "work")
    stored = StoredRepository(work.path / ".git", folder / "data")
    stored.view = functools.cache(stored.view)
    patching = Patching(work.path, work.path / ".git")
    return {
        **dict(_protocol(stored, patching)),
        **dict(_Packs(stored.objects(), folder).targets(patching)),
        **dict(_patches(patching)),
        **dict(_signatures(stored.objects())),
    }


def _history(path: Path) -> WorkTree:
    """Has the same ids in every run, so that a kept input means the same again."""
    work = WorkTree(path)
    dates = dict.fromkeys(("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"), "1700000000 +0100")
    for files in (
        {"text": _TEXT, "old": _TEXT.upper(), "binary": _NOISE, "gone": "gone\n"},
        {"text": _TEXT.replace("e 7", "e seven"), "old": None, "new ü": _TEXT.upper() + "end"},
        {"binary": _NOISE + b"more", "gone": None, "added": "added\r\n", "bytes": b"\0"},
    ):
        for name, content in files.items():
            if content is None:
                (path / name).unlink()
            else:
                (path / name).write_bytes(content.encode() if type(content) is str else content)
        work.git("add", "--all")
        work.git("commit", "--message=Größer\n\nWhy.\n\nSigned-off-by: A <a@x>", environment=dates)
    work.git("tag", "--annotate", "--message=First", "v1", "main~2", environment=dates)
    work.git("repack", "-ad")
    return work


def _packets(data: bytes) -> bytes:
    """Makes a pkt-line of each line. One that begins with `0` is already a packet, or a marker."""
    lines = (line[: PACKET_BYTES_MAX - 5] for line in data.split(b"\n") if line)
    return b"".join(line if line[:1] == b"0" else encode(line + b"\n") for line in lines)


def _protocol(stored: StoredRepository, git: Patching) -> Iterator[tuple[str, Target]]:
    tip, middle, root = (git.oid(f"main~{back}") for back in range(3))
    options = [
        "deepen 2",
        f"shallow {middle}\ndeepen 2147483647",
        "deepen-since 1600000000\ndeepen-not v1",
        "filter combine:blob:limit=1k+tree:2+object:type=blob",
    ]
    first = f"want {tip} multi_ack_detailed no-done side-band-64k thin-pack ofs-delta filter"
    v0 = [f"{first}\n{option}\n0000\nhave {root}\ndone" for option in options]
    options += [f"shallow {tip}\ndeepen 1\ndeepen-relative", "want-ref refs/tags/v1\nsideband-all"]
    fetch = f"command=fetch\nagent=git/2\nobject-format=sha1\n0001\nwant {tip}\ninclude-tag"
    v2 = [f"{fetch}\n{option}\nhave {root}\ndone\n0000" for option in options]
    v2 += [
        "command=ls-refs\n0001\npeel\nsymrefs\nunborn\nref-prefix refs/\n0000",
        f"command=object-info\n0001\nsize\ntype\noid {tip}\n0000",
        "command=bundle-uri\nserver-option=a\nsession-id=b\n0000",
    ]
    for version, seeds in (0, v0), (2, v2):
        answer = functools.partial(stored.answer, version)
        yield f"fetch-v{version}", (lambda data, f=answer: f(_packets(data)), _encoded(seeds))

    def parse(parser: ReceivePackParser | BundleHeaderParser, data: bytes) -> None:
        parser.feed(data[: len(data) // 2])
        parser.feed(data[len(data) // 2 :])
        parser.close()

    capabilities = "report-status-v2 side-band-64k atomic push-options object-format=sha1 agent=git"
    push = f"shallow {root}\n{'f' * 40} {tip} refs/heads/main\0 {capabilities}\n"
    push += f"{tip} {'0' * 40} refs/tags/v1\n0000\nan=option\n0000"
    yield "push", (lambda data: parse(ReceivePackParser(), _packets(data)), [push.encode()])
    bundles = [f"# v2 git bundle\n{tip} HEAD\n{tip} refs/heads/main\n\nPACK"]
    bundles += [f"# v3 git bundle\n@object-format=sha256\n{'a' * 64} refs/tags/v1\n\nPACK"]
    bundle = functools.partial(BundleHeaderParser, refs_max=10, ref_name_bytes_max=100)
    yield "bundle", (lambda data: parse(bundle(), data), _encoded(bundles))


def _encoded(texts: list[str]) -> list[bytes]:
    return [text.encode() for text in texts]


class _Packs:
    """Pushes packs with every fsck message relaxed, and reads all that was accepted."""

    def __init__(self, existing: PackSet, folder: Path) -> None:
        self._existing, self._folder = existing, folder

    def targets(self, git: Patching) -> Iterator[tuple[str, Target]]:
        tip, tree, blob = (bytes.fromhex(git.oid(f"main{x}")) for x in ("", "^{tree}", ":text"))
        plain = packing.commit(tree, [tip], message=b"Subject\n\nBody\n\nKey: value\n more\n")
        headers = b"\nencoding ISO-8859-1\nmergetag object\n more\nempty\ngpgsig a\n b\n\n"
        commits = [plain, plain.replace(b"\n\n", headers, 1)]
        tags = [packing.tag(tip) + b"-----BEGIN PGP SIGNATURE-----\n"]
        entries = ("100644", b".gitattributes", blob), ("160000", b"a", tip), ("40000", b"b", tree)
        trees = [packing.tree(*entries)]
        for name, kind, seeds in (
            ("commit", COMMIT, commits),
            ("tag", TAG, tags),
            ("tree", TREE, trees),
        ):
            yield name, (lambda data, kind=kind: self._push_entries([bytes([kind]) + data]), seeds)
        change = packing.copy(0, 20), packing.insert(b"new")
        delta = packing.delta(self._existing.object_size(blob), 23, *change)
        again = packing.delta(23, 23, *reversed(change))
        chain = [bytes([REF_DELTA]) + blob + delta, bytes([OFS_DELTA, 0]) + again]
        tree_delta = packing.delta(len(trees[0]), 42, packing.copy(0, 42))
        others = [bytes([TREE]) + trees[0], bytes([OFS_DELTA, 0]) + tree_delta, b"\3blob"]
        seeds = [_NEXT_ENTRY.join(chain), _NEXT_ENTRY.join(others)]
        yield "deltas", (lambda data: self._push_entries(data.split(_NEXT_ENTRY)), seeds)
        thin = git.run("pack-objects", "--stdout", "--revs", "--thin", stdin=b"main\n^main~\n")
        packs = [thin[:-20], self._pack_of(chain)[:-20]]
        yield "pack", (lambda data: self._push(packing.seal(data)), packs)
        modules = (
            b'[submodule "a"]\n\tpath = a ; b\n\turl = "https://host:1/%41"\n\tupdate = none\n'
        )
        pointer = b"version https://git-lfs.github.com/spec/v1\noid sha256:%b\nsize 1\n" % (
            b"a" * 64
        )
        yield "special-files", (self._special_file, [modules, pointer, b"*.c text eol=lf\n"])

    def _special_file(self, data: bytes) -> None:
        list(fsck_blobs.gitmodules_problems(data))
        list(fsck_blobs.gitattributes_problems(data))
        parse_pointer(data)

    def _pack_of(self, entries: list[bytes]) -> bytes:
        """An entry is its type, a delta's base (an id, or an entry's number), and its content."""
        writer, offsets = packing.PackWriter(), []
        for entry in filter(None, entries):
            if entry[0] == REF_DELTA:
                offsets.append(writer.ref_delta(entry[1:21], entry[21:]))
            elif entry[0] == OFS_DELTA and offsets:
                offsets.append(writer.ofs_delta(offsets[sum(entry[1:2]) % len(offsets)], entry[2:]))
            else:
                offsets.append(writer.whole(entry[0] % 8, entry[1:]))
        return writer.finish()

    def _push_entries(self, entries: list[bytes]) -> None:
        self._push(self._pack_of(entries))

    def _push(self, pack: bytes) -> None:
        accepted = ingest_bytes(pack, self._existing, [], _LIMITS, _LENIENT)
        if accepted is None:
            return
        files = self._folder / "pushed.pack", self._folder / "pushed.idx"
        for file, content in zip(files, (accepted.pack, accepted.index), strict=True):
            file.unlink(missing_ok=True)  # an earlier input may still have it mapped
            file.write_bytes(content)
        pushed = PackFile(*files, accepted.digest, self._existing.object_format)
        packs = PackSet([*self._existing.packs, pushed], pushed.object_format)
        try:
            for oid in pushed.iter_oids():
                _read(packs, oid)
        except REFUSALS as error:
            raise AssertionError("a push was accepted, but cannot be read") from error


def _read(packs: PackSet, oid: bytes) -> None:
    kind, content = packs.get(oid)
    assert packing.object_id(kind, content) == oid
    history, objects = History(packs), NewObjects(packs)
    if kind == COMMIT:
        view = SimpleNamespace(packs=packs, object_format=packs.object_format, path="fuzz")
        message, walked = read_messages.commit_message(view, oid), history.reader.get(oid)
        assert message.tree_oid == walked.tree.hex() == objects.tree_of(oid).hex()
        assert list(map(bytes.fromhex, message.parent_oids)) == list(walked.parents)
        assert objects.parents_of(oid) == list(walked.parents)
        trailers(fields_of(content, b"")[b"b"], [], {b"unfold": True})
        signature_problem(packs, oid, {})
    elif kind == TAG:
        read_messages.tag_message(history, oid)
    elif kind != BLOB:
        for name, (mode, entry) in objects.entries(oid).items():
            read_messages.tree_entry_message(name, mode, entry)
        history.tree(oid)


def _patches(git: Patching) -> Iterator[tuple[str, Target]]:
    base = git.oid("main~2")
    forms = ["--binary"], ["--binary", "--no-prefix", "--no-renames", "-U1"]
    diffs = [git.run("diff", *form, "main~2", "main") for form in forms]
    diffs.append(b"--- /dev/null\t1970-01-01 00:00:00 +0000\n+++ b/a\t2024\n@@ -0,0 +1 @@\n+a\n")
    diffs.append(b"diff --git a/text b/text\nold mode 100644\nnew mode 100755\n")
    forms = [], ["--attach=part"], ["--from=Sender <s@x>", "--no-stat"]
    mails = [git.run("format-patch", "--stdout", *form, "-2", "main") for form in forms]
    head = b"From: =?utf-8?b?w6Q=?= (A) <a@x>\nDate: 1 Jan 2030 14:00 -0330\nSubject: Re: [1] s\n"
    head += b"Content-Type: text/plain; charset=latin1\nContent-Transfer-Encoding: "
    mails += [head + b"base64\n\n" + base64.b64encode(b"\xe4\n---\n" + diffs[-1])]
    mails += [head + b"quoted-printable\n\n=E4=\n\n---\n" + diffs[-1]]
    continued = b"charset*=utf-8''latin1; name*0*=utf-8''%61; name*1=b; format=flowed"
    mails += [mails[-1].replace(b"charset=latin1", continued)]  # RFC 2231 and RFC 3676
    apply = functools.partial(git.ours, base, bytes_max=2**20)
    yield "patch", (apply, diffs)
    yield "mail", (functools.partial(apply, mails=True), mails)


def _armored(kind: bytes, data: bytes) -> bytes:
    gap = b"\n" if kind.startswith(b"PGP") else b""
    return b"-----BEGIN %b-----\n%b%b-----END %b-----\n" % (
        kind,
        gap,
        base64.encodebytes(data),
        kind,
    )


def _unarmored(text: bytes) -> bytes:
    lines = text.splitlines()[1:-1]
    return base64.b64decode(b"".join(one for one in lines if b":" not in one and one[:1] != b"="))


def _signatures(existing: PackSet) -> Iterator[tuple[str, Target]]:
    payload = packing.commit(bytes(20))
    secret = pysequoia.Tsk.generate("Ada <ada@example.org>")
    certificate = bytes(secret.extract_certificate())

    def check(signature: bytes, certificate: bytes = certificate) -> str:
        objects = NewObjects(existing)
        oid = objects.add(COMMIT, with_signature(payload, signature, 20))
        key = signature_formats.signer_of(signature)
        signature_problem(objects, oid, {})
        return signature_problem(objects, oid, {key: [certificate]})

    def add_key(data: bytes) -> None:
        found = None
        with contextlib.suppress(ValueError):  # the way in which it refuses
            found = signature_formats.read_certificate(_armored(b"PGP PUBLIC KEY BLOCK", data))
        if found is not None:
            signature_formats.validity_of(found.content)
            signature_formats.merge_certificates(found.content, found.content)
            check(signed, found.content)

    def add_ssh_key(data: bytes) -> None:
        with contextlib.suppress(ValueError):
            ssh_key(data.decode(errors="replace"), "this key")

    signed = signature_formats.sign(str(secret).encode(), payload)
    yield "pgp-key", (add_key, [certificate])
    kinds = "ssh-ed25519", "ecdsa-sha2-nistp256", "ssh-rsa"
    keys = list(map(asyncssh.generate_private_key, kinds))
    public = [key.export_public_key(form) for key in keys for form in ("openssh", "rfc4716")]
    yield "ssh-key", (add_ssh_key, public)
    by_ssh = [signature_formats.sign(key.export_private_key(), payload) for key in keys]
    for name, kind, texts in ("pgp", b"PGP SIGNATURE", [signed]), ("ssh", b"SSH SIGNATURE", by_ssh):
        seeds = list(map(_unarmored, texts))
        assert not any(check(_armored(kind, seed)) for seed in seeds)
        yield f"{name}-signature", (lambda data, kind=kind: check(_armored(kind, data)), seeds)
