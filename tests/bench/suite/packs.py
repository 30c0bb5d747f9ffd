"""Checks the packs in the answers to fetches."""

import hashlib

from bench.raw_fetch import WrongAnswer, pack_in

_CHECKSUM_BYTES = 20


def count_objects(pack):
    """Returns the number of objects. Raises WrongAnswer if the pack is truncated or damaged."""
    digest = hashlib.sha1(memoryview(pack)[:-_CHECKSUM_BYTES], usedforsecurity=False).digest()
    if not pack.startswith(b"PACK") or digest != pack[-_CHECKSUM_BYTES:]:
        raise WrongAnswer("the pack is truncated or damaged")
    return int.from_bytes(pack[8:12])


def have_as_many_objects(our_answer, their_answer):
    """Compares two clones. Indexing those of a large history would take longer than all rows."""
    return count_objects(pack_in(our_answer)) == count_objects(pack_in(their_answer))


def are_intact(*answers):
    return all(count_objects(pack_in(answer)) for answer in answers)


def check_fetch(git, answer, want, have):
    """Raises WrongAnswer unless the answer has all objects of `want` that `have` lacks."""
    receiver = git.shared_clone("receiver.git")
    pack = pack_in(answer)
    receiver("index-pack", "--stdin", "--fix-thin", stdin=pack)
    (index,) = receiver.folder.glob("objects/pack/*.idx")

    # git appends the bases of a thin pack, which were not sent.
    entries = (line.split() for line in receiver.lines("show-index", stdin=index.read_bytes()))
    sent = {oid for offset, oid, *_ in entries if int(offset) < len(pack) - _CHECKSUM_BYTES}

    def objects_of(oid):
        return set(
            git.lines("rev-list", "--objects", "--no-object-names", "--use-bitmap-index", oid)
        )

    if lacking := objects_of(want) - objects_of(have) - sent:
        raise WrongAnswer(f"the fetch lacks {len(lacking)} objects")
