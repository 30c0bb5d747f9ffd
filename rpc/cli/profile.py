"""`quorepo profile`: which code of a node uses the CPU."""

import collections
import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_node
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, note, print_table, say
from quorepo.rpc.cli.common.unit_options import Duration

if TYPE_CHECKING:
    from quorepo.types import Profile

_FUNCTIONS = 20


@click.command("profile", cls=ReadCommand)
@click.argument("node", shell_complete=complete_node)
@click.option(
    "--for",
    "duration_s",
    type=Duration(min_s=0.1, max_s=120),
    default="10s",
    show_default=True,
    help="How long to sample; at most 2min.",
)
@click.option(
    "--file",
    "path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Where to write the profile; must not exist.  "
    "[default: quorepo-profile-TIME.speedscope.json]",
)
@common_options
def command(settings: Settings, node: str, duration_s: float, path: Path | None) -> None:
    """Samples all threads of all processes of a running node, and shows what uses the CPU.

    It prints the CPU time of each process and the top functions, and writes a file that speedscope
    opens. The file has function names, and no user data. The node keeps serving. It requires the
    admin role on /, and works without a majority.

    \b
    Examples:
      quorepo profile n1
      quorepo profile n2 --for 30s --file n2.speedscope.json
    """
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = path or Path(f"quorepo-profile-{stamp}.speedscope.json")
    if os.path.lexists(path) or not os.access(path.parent, os.W_OK):
        why = "exists" if os.path.lexists(path) else "is not in a writable folder"
        raise Failure(
            f"{str(path)!r} {why}; no profile was taken",
            next_step="name another --file",
            exit_code=EXIT_USAGE,
        )
    with api_client(settings) as client:
        note(f"sampling {node} for {duration_s:g} s")
        taken = client.observation.profile(node, duration_s=duration_s)
    try:
        with path.open("x", encoding="utf-8") as file:
            json.dump(taken.speedscope(), file)
    except OSError as error:
        raise Failure(
            f"cannot write {str(path)!r}: {error}", next_step="name another --file"
        ) from error
    document = {
        "node": taken.node,
        "duration_s": taken.duration_s,
        "file": str(path),
        "processes": [
            {"name": each.name, "pid": each.pid, "cpu_s": round(each.cpu_s, 4)}
            for each in taken.processes
        ],
        "functions": _top_functions(taken),
    }
    emit(document, settings.output, lambda: _print(document))


def _top_functions(taken: Profile) -> list[dict[str, Any]]:
    """Returns the functions with the most own CPU time. All workers count as one process."""
    own: dict[tuple[str, int], float] = collections.defaultdict(float)
    total: dict[tuple[str, int], float] = collections.defaultdict(float)
    for process in taken.processes:
        for stack in process.stacks:
            own[process.name, stack.frames[-1]] += stack.cpu_s
            for frame in set(stack.frames):
                total[process.name, frame] += stack.cpu_s
    return [
        {
            "process": name,
            "function": taken.frames[frame].function,
            "file": taken.frames[frame].file,
            "line": taken.frames[frame].line,
            "own_s": round(own[name, frame], 4),
            "total_s": round(total[name, frame], 4),
        }
        for name, frame in sorted(own, key=own.__getitem__, reverse=True)[:_FUNCTIONS]
    ]


def _print(document: dict[str, Any]) -> None:
    duration_s = document["duration_s"]
    print_table(
        f"Processes of {document['node']} in {duration_s:g} s",
        ["process", "pid", "CPU ms", "% of a core"],
        [
            [p["name"], p["pid"], round(p["cpu_s"] * 1000), round(p["cpu_s"] * 100 / duration_s)]
            for p in document["processes"]
        ],
    )
    print_table(
        "Top functions",
        ["own ms", "total ms", "process", "function", "file"],
        [
            [round(f["own_s"] * 1000), round(f["total_s"] * 1000), f["process"], f["function"],
             f["file"] and f"{f['file']}:{f['line']}"]
            for f in document["functions"]
        ],
    )  # fmt: skip
    say(f"wrote {document['file']}; open it with speedscope")
