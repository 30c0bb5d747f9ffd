"""`quorepo version`: prints the program's version, feature level and storage formats."""

import platform

import click

from quorepo import __version__
from quorepo.rpc.cli.common.options import output_option


@click.command("version")
@output_option
def command(output: str) -> None:
    """Prints this program's version, its level, and the newest formats that it supports.

    Standard output contains only the version line, for scripts. Level and formats go to standard
    error, or into the output of -o json. `quorepo node list` shows the versions and levels of the
    nodes.

    \b
    Example:
      quorepo version -o json
    """
    from quorepo.cluster.state.levels import LEVEL
    from quorepo.rpc.cli.common.output import emit, note, say

    formats = _formats()

    def show() -> None:
        say(f"quorepo {__version__}")
        note(f"level {LEVEL}")
        note("formats: " + ", ".join(f"{name} {number}" for name, number in formats.items()))

    versions = {"quorepo": __version__, "python": platform.python_version()}
    emit({**versions, "level": LEVEL, "formats": formats}, output, show)


def _formats() -> dict[str, int]:
    """The formats that a node checks on its disk, in the archive and in messages of its peers."""
    from quorepo.cluster.backup.archive.sealing import FORMAT_VERSION as ARCHIVE
    from quorepo.cluster.disk.boots import FORMAT_VERSION as BOOTS
    from quorepo.cluster.disk.identity import FORMAT_VERSION as IDENTITY
    from quorepo.cluster.peer.known_disks import FORMAT_VERSION as PEERS
    from quorepo.cluster.raft.segment import FORMAT_VERSION as JOURNAL
    from quorepo.cluster.raft.votes import FORMAT_VERSION as VOTES
    from quorepo.cluster.snapshot.staging import FORMAT_VERSION as SNAPSHOT
    from quorepo.cluster.state.database import FORMAT_VERSION as STATE
    from quorepo.cluster.state.machine.commands import COMMAND_VERSION

    return {
        "state": STATE,
        "archive": ARCHIVE,
        "snapshot": SNAPSHOT,
        "command": COMMAND_VERSION,
        "journal": JOURNAL,
        "votes": VOTES,
        "identity": IDENTITY,
        "boots": BOOTS,
        "peers": PEERS,
    }
