"""Seeded file contents of several shapes. Each function takes a generator and a size."""


def _of(piece):
    return lambda chance, size: b"".join(piece(chance) for _ in range(size // 12 + 1))[:size]


SHAPES = {
    "lines": _of(lambda c: b"  image: registry.example/app@%x\n" % c.getrandbits(64)),
    "minified": _of(
        lambda c: b"function f%x(a){return a+%d};" % (c.getrandbits(16), c.randrange(99))
    ),
    "binary": lambda chance, size: chance.randbytes(size),
    "sparse": _of(lambda c: bytes(c.randrange(12, 60)) + c.randbytes(3)),
    "four letters": lambda chance, size: chance.randbytes(size).translate(b"ACGT" * 64),
}
