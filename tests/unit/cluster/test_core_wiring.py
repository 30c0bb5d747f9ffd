"""The core's parts get their collaborators through constructors, where mypy checks them."""

import ast
import inspect

from quorepo.cluster import core_wiring


def test_wiring_sets_no_attribute_of_another_object():
    """Such an attribute needs a default, and a forgotten one would silently turn a check off."""
    assigned = [
        ast.unparse(node)
        for node in ast.walk(ast.parse(inspect.getsource(core_wiring)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) != "self"
    ]
    assert not assigned
