"""The result types of a CPU profile. protos/quorepo/v1/observation.proto describes the fields."""

import dataclasses
from typing import Any

__all__ = ["Profile", "ProfileFrame", "ProfiledProcess", "ProfiledStack"]


@dataclasses.dataclass(frozen=True, slots=True)
class ProfileFrame:
    """A function in a CPU profile.

    A name in parentheses, without a file, stands for time that has no stack.
    """

    function: str
    file: str
    line: int


@dataclasses.dataclass(frozen=True, slots=True)
class ProfiledStack:
    """One sampled call stack of a thread, with its CPU time.

    `frames` are positions in `Profile.frames`, the outermost first.
    """

    thread: str
    frames: tuple[int, ...]
    cpu_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class ProfiledProcess:
    """The CPU profile of one process. The stacks' times add up to `cpu_s`."""

    name: str
    pid: int
    cpu_s: float
    stacks: tuple[ProfiledStack, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Profile:
    """Where the processes of one node used CPU time."""

    node: str
    duration_s: float
    processes: tuple[ProfiledProcess, ...]
    frames: tuple[ProfileFrame, ...]

    def speedscope(self) -> dict[str, Any]:
        """The JSON document that speedscope opens: a view of the node, then one of each process."""
        frames: list[dict[str, Any]] = [
            {"name": f.function, **({"file": f.file, "line": f.line} if f.file else {})}
            for f in self.frames
        ]
        roots: dict[str, int] = {}

        def root(name: str) -> int:
            return roots.setdefault(name, len(frames) + len(roots))

        whole: list[tuple[list[int], float]] = []
        views = [(f"node {self.node}", whole)]
        for process in self.processes:
            own = [([root(f"thread {s.thread}"), *s.frames], s.cpu_s) for s in process.stacks]
            whole += [([root(process.name), *stack], cpu_s) for stack, cpu_s in own]
            if own:
                views.append((f"{process.name} {process.pid}", own))
        return {
            "$schema": "https://www.speedscope.app/file-format-schema.json",
            "name": f"CPU time of node {self.node} in {self.duration_s:g} s",
            "exporter": "quorepo",
            "shared": {"frames": frames + [{"name": name} for name in roots]},
            "profiles": [_view(name, samples) for name, samples in views],
        }


def _view(name: str, samples: list[tuple[list[int], float]]) -> dict[str, Any]:
    samples = sorted(samples)  # the samples have no order in time, so equal beginnings go together
    return {
        "type": "sampled",
        "name": name,
        "unit": "seconds",
        "startValue": 0,
        "endValue": sum(cpu_s for _, cpu_s in samples),
        "samples": [stack for stack, _ in samples],
        "weights": [cpu_s for _, cpu_s in samples],
    }
