"""Checks where the deltas of a pack find their bases, and writes packs that break that rule."""

import io

from dulwich.pack import PackData

from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.packs.packfile import OFS_DELTA, REF_DELTA
from support.repositories.packing import PackWriter


def check_bases(pack, object_format, offsets, *, ofs_delta):
    """Asserts that any client can read a pack. `offsets` maps the ids of its objects to entries.

    isomorphic-git drops a delta that precedes its base. Older gitoxide looks for the base of a
    REF_DELTA only among the client's objects. An OFS_DELTA's distance always leads backwards.
    """
    with PackData.from_file(io.BytesIO(pack), object_format.dulwich, len(pack)) as data:
        entries = list(data.iter_unpacked())

    for entry in entries:
        if entry.pack_type_num == OFS_DELTA:
            assert ofs_delta, "the client cannot read an OFS_DELTA"
        elif entry.pack_type_num == REF_DELTA and entry.delta_base in offsets:
            assert offsets[entry.delta_base] < entry.offset, "a delta precedes its base"
    for entry in entries:
        if ofs_delta and entry.pack_type_num == REF_DELTA:
            assert entry.delta_base not in offsets, "a base in the same pack is named by its id"


def scrambled_pack(objects, new, known, chance, object_format):
    """Returns a valid pack of the ids `new`, in random order and with both kinds of delta.

    `objects` maps ids to (type, content). A base comes earlier, later, or is among `known`.
    """
    bases, candidates = {}, list(known)
    for oid in chance.sample(new, len(new)):
        same_type = [other for other in candidates if objects[other][0] == objects[oid][0]]
        if same_type and objects[oid][1] and chance.random() < 0.7:
            bases[oid] = chance.choice(same_type)
        candidates.append(oid)

    writer, offsets = PackWriter(object_format), {}
    for oid in chance.sample(new, len(new)):
        kind, content = objects[oid]
        if oid not in bases:
            offsets[oid] = writer.whole(kind, content)
            continue
        base = bases[oid]
        delta = make_delta(objects[base][1], content)
        if base in offsets and chance.random() < 0.5:
            offsets[oid] = writer.ofs_delta(offsets[base], delta)
        else:
            offsets[oid] = writer.ref_delta(base, delta)
    return writer.finish()
