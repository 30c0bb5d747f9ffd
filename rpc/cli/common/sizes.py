"""The type of every option that takes a size."""

from __future__ import annotations

import click

from quorepo.rpc.common.units import parse_bytes


class Size(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """An option whose value is a number of bytes above 0."""

    name = "size"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        try:
            size_bytes = parse_bytes(str(value))
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        if not 0 < size_bytes < 2**63:
            raise click.BadParameter(f"{value!r} is not between 1 byte and 2^63 bytes")
        return size_bytes
