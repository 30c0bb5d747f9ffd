"""The shared wording of every message that advises an operator to empty a data directory.

A disk may hold pushes that no other disk has, and the node that gives the advice cannot know. So
the export always comes first. tests/unit/packaging/test_emptying_advice.py refuses other wordings.
"""

EXPORT_THEN_EMPTY = "run quorepo node export --config FILE DIR, then empty its data directory"


def advice_to_empty(
    node: str = "the node", *, is_damaged: bool = False, needs_majority: bool | None = None
) -> str:
    """Returns the advice to export a node and then empty its data directory.

    The text is one clause without a semicolon.

    Args:
        is_damaged: the export may fail.
        needs_majority: the node must get its data back from a majority, and the caller cannot know
            whether there is one. By default that holds for a damaged directory.
    """
    remarks = []
    if is_damaged if needs_majority is None else needs_majority:
        remarks.append("only if the other nodes have a working majority")
    if is_damaged:
        remarks.append("if the export fails, keep a copy of the directory")

    remark = f" ({', and '.join(remarks)})" if remarks else ""
    return f"stop {node}, {EXPORT_THEN_EMPTY}{remark}"
