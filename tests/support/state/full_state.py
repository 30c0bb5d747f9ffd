"""Fills every table and index of a state with rows, which have the right types but no meaning."""

import hashlib
import itertools
import sqlite3

from quorepo.cluster.state.sums.tables import summed_tables

_POLICY_KINDS = ("mirror", "mirror asked", "mirror state", "webhook state")
# What constraints and partial indexes need, by column or by table and column.
_CHOICES = {
    "singleton": (1,),
    "role": ("read", "none"),
    "action": ("erase", "rename"),
    "transactions.kind": ("update",),
    "policies.kind": _POLICY_KINDS,
    "policies.record": (b'"is_sealed":true,"is_failing":true',),
    "repositories.purge_ms": (None, -1, 0, 1, 2),
}


def add_rows(connection: sqlite3.Connection, numbers: range) -> None:
    """Adds a row for each number to all replicated tables but `position`."""
    for table, number in itertools.product(summed_tables().values(), numbers):
        if table.name == table.owner != "position":
            row = [_value(table.name, *column, number) for column in table.types.items()]
            columns, marks = ", ".join(table.types), ", ".join("?" * len(row))
            connection.execute(f"REPLACE INTO {table.name} ({columns}) VALUES ({marks})", row)


def _value(table: str, column: str, kind: str, number: int) -> object:
    if choices := _CHOICES.get(column) or _CHOICES.get(f"{table}.{column}"):
        return choices[number % len(choices)]

    noise = hashlib.sha256(f"{table} {column} {number}".encode()).digest()
    if kind == "TEXT":
        return f"{noise[:8].hex()}é\0'/"[: 16 + number % 5] if column != "scope" else f"{number}/"
    return noise[:20] if kind == "BLOB" else int.from_bytes(noise[:3])
