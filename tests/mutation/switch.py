"""Imports the modules of scope.toml in their rewritten form, and switches one mutant on."""

import functools
import importlib.machinery
import sys
import tomllib
from pathlib import Path

from mutation.mutants import HOOK, rewrite

ROOT = Path(__file__).resolve().parents[2]
SCOPE = tomllib.loads((ROOT / "tests/mutation/scope.toml").read_text(encoding="utf-8"))


class Switch:
    """Holds all mutants, and notes which of them would have changed what this process has run."""

    def __init__(self, patterns):
        self.mutants = []
        self.active = None
        self._trees = {}
        self._seen = set()
        for pattern in patterns:
            files, _, functions = pattern.partition("::")
            for path in sorted(ROOT.glob(files)):
                self._add(path, functions.split(",") if functions else None)

    def _add(self, path, functions):
        file = str(path.relative_to(ROOT))
        tree, mutants = rewrite(file, path.read_text(encoding="utf-8"), functions)
        self._trees["quorepo." + file.removesuffix(".py").replace("/", ".")] = (file, tree)
        self.mutants += mutants

    def take_reached(self):
        """Returns the mutants whose condition had the other value since the last call."""
        seen, self._seen = self._seen, set()
        return [one for one in self.mutants if (one.file, one.place, not one.value) in seen]

    def condition(self, file, place, value):
        truth = bool(value)
        self._seen.add((file, place, truth))

        active = self.active
        if active and (active.place, active.file) == (place, file) and active.value != truth:
            return active.value
        return value

    def install(self):
        """Must come before the first import of the product."""
        assert not self._trees.keys() & sys.modules.keys()
        sys.meta_path.insert(0, self)

    def find_spec(self, name, path, target=None):
        if name not in self._trees:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        file, tree = self._trees[name]
        spec.loader = _Loader(name, spec.origin, tree, functools.partial(self.condition, file))
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    """Runs a rewritten tree. Reads and writes no bytecode, which other processes would pick up."""

    def __init__(self, name, path, tree, hook):
        super().__init__(name, path)
        self._tree = tree
        self._hook = hook

    def exec_module(self, module):
        setattr(module, HOOK, self._hook)
        exec(compile(self._tree, self.path, "exec", dont_inherit=True), vars(module))
