"""Finds the mutants of a module, and rewrites it so that each can be switched on while it runs.

A mutant gives one condition a fixed value, or skips one call of a check. The rewritten module
calls `__condition__(number, value)` at each such place; `switch.py` provides that function.
"""

import ast
import collections
import re
from dataclasses import dataclass

HOOK = "__condition__"
_CHECK = re.compile(r"_?(check|require|verify|confirm|refuse|authorize)")
_QUESTION = re.compile(r"_?((is|has|may|can|must)_|(any|all|isinstance)$)")


@dataclass(frozen=True)
class Mutant:
    file: str
    function: str
    text: str  # the condition, or the call
    value: bool  # a call is skipped with False
    line: int
    place: int  # its number among the places of the file

    @property
    def name(self):
        """Has no line number, so that it outlasts edits elsewhere in the file."""
        return f"{self.function}: {self.text} -> {self.value}"


def rewrite(file, source, functions=None):
    """Returns a module's rewritten tree and its mutants, of all functions or the named ones."""
    rewriter = _Rewriter(file, functions)
    tree = ast.fix_missing_locations(rewriter.visit(ast.parse(source)))
    return tree, sorted(rewriter.mutants, key=lambda mutant: mutant.line)


class _Rewriter(ast.NodeTransformer):
    def __init__(self, file, functions):
        self.mutants = []
        self._file = file
        self._functions = functions
        self._scopes = []
        self._is_wanted = False
        self._seen = collections.Counter()

    def visit(self, node):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            return self._definition(node)
        if not self._is_wanted:
            return self.generic_visit(node)

        # Nothing notices the loss of an assertion that holds, and a log line's words guard nothing.
        if isinstance(node, ast.Assert) or _is_log_call(node):
            return node
        if isinstance(node, ast.If | ast.While | ast.IfExp):
            return self._branch(node)
        if isinstance(node, ast.comprehension):
            conditions, node.ifs = node.ifs, []
            self.generic_visit(node).ifs = [self._condition(one) for one in conditions]
            return node
        if isinstance(node, ast.Expr) and _CHECK.match(_called(node.value)):
            return ast.copy_location(
                ast.If(self._hook(node.value, [False], True), [node], []), node
            )
        return self._condition(node) if _is_boolean(node) else self.generic_visit(node)

    def _definition(self, node):
        was_wanted = self._is_wanted
        if not isinstance(node, ast.ClassDef):
            self._is_wanted |= self._functions is None or node.name in self._functions

        self._scopes.append(node.name)
        self.generic_visit(node)
        self._scopes.pop()
        self._is_wanted = was_wanted
        return node

    def _branch(self, node):
        condition = node.test
        if not isinstance(condition, ast.Constant):
            # A loop that cannot end says nothing about the tests.
            condition = self._condition(condition, [False] if isinstance(node, ast.While) else None)
        node.test = ast.Constant(None)
        self.generic_visit(node).test = condition
        return node

    def _condition(self, node, values=None):
        """Returns the rewritten condition. `values` are the fixed values that it may get."""
        values = [True, False] if values is None else values
        if not isinstance(node, ast.BoolOp):
            return self._hook(node, values)

        # To drop each operand is subtler than to drop all, so the whole gets only the other value.
        neutral = isinstance(node.op, ast.And)
        whole = self._place(node, [value for value in values if value != neutral])
        node.values = [self._condition(operand, [neutral]) for operand in node.values]
        return _call(whole, node)

    def _hook(self, node, values, constant=None):
        place = self._place(node, values)
        if constant is not None:
            return _call(place, ast.Constant(constant))
        if isinstance(node, ast.UnaryOp) and not isinstance(node.operand, ast.BoolOp):
            self.generic_visit(node.operand)  # `not x` and `x` have the same mutants
        elif isinstance(node, ast.UnaryOp):
            node.operand = self._condition(node.operand, [])
        else:
            self.generic_visit(node)
        return _call(place, node)

    def _place(self, node, values):
        place = self._seen.total()
        function, text = ".".join(self._scopes), ast.unparse(node)
        self._seen[function, text] += 1
        if (count := self._seen[function, text]) > 1:
            text += f" #{count}"

        self.mutants += [
            Mutant(self._file, function, text, value, node.lineno, place) for value in values
        ]
        return place


def _call(place, value):
    call = ast.Call(ast.Name(HOOK, ast.Load()), [ast.Constant(place), value], [])
    return ast.copy_location(call, value)


def _called(node):
    """Returns the name of the function that an expression calls, or an empty string."""
    node = node.value if isinstance(node, ast.Await) else node
    return _last_name(node.func) if isinstance(node, ast.Call) else ""


def _last_name(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def _is_log_call(node):
    is_method = isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    return is_method and _last_name(node.func.value) in ("log", "logger")


def _is_boolean(node):
    """Tells a condition that is returned or assigned from a value like `a or default`."""
    if isinstance(node, ast.BoolOp):
        return any(
            _is_boolean(one) or _QUESTION.match(_called(one) or _last_name(one))
            for one in node.values
        )
    is_negation = isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not)
    return is_negation or isinstance(node, ast.Compare)
