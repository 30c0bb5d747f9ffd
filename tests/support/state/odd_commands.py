"""Fills commands with extreme values."""

from google.protobuf.descriptor import FieldDescriptor as Field

from support.state.state_log import oid

# Few values, so that commands meet each other's rows.
VALUES = {
    Field.TYPE_STRING: ["a", "a", "b", "b", "", "/", "a/", "@a", "read", "a\0b", "é" * 5000],
    Field.TYPE_BYTES: [b"", oid(1), bytes(32), bytes(16), b"refs/heads/a", b"refs/heads/a/\xff"],
    Field.TYPE_BOOL: [False, True],
    Field.TYPE_ENUM: [0, 1, 1, 2, 3, 4, 99],
    Field.TYPE_UINT32: [0, 1, 2, 2**32 - 1],
    Field.TYPE_UINT64: [0, 0, 1, 2**63 - 1, 2**64 - 1],
    Field.TYPE_INT64: [0, 1, 10**12, -1, -(2**63), 2**63 - 1],
}


def fill(message, rng, fields):
    """Sets some of these fields of a message, at random."""
    share = 1 if len(fields) == 1 else rng.choice([0.1, 0.6, 1, 1])
    for field in fields:
        for _ in range(rng.randrange(3) if field.is_repeated else rng.random() < share):
            value = getattr(message, field.name)
            if field.message_type is not None:
                inner = value.add() if field.is_repeated else value
                inner.SetInParent()
                parts = list(inner.DESCRIPTOR.fields)
                fill(inner, rng, rng.sample(parts, len(parts)))  # of a oneof, the last one stays
            elif field.is_repeated:
                value.append(rng.choice(VALUES[field.type]))
            else:
                setattr(message, field.name, rng.choice(VALUES[field.type]))
