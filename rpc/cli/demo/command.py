"""`quorepo demo`: a cluster on localhost to try things with."""

import functools
import os
import tempfile
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, as_url
from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.common.moments import PointInTime
from quorepo.rpc.cli.common.platforms import require_linux

if TYPE_CHECKING:
    from quorepo.rpc.cli.demo.demo_folder import DemoLayout
    from quorepo.types import Revision

_DEFAULT_DATA_DIR = "demo-data"


@click.command("demo")
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    help="Number of nodes; fixed for a data directory.  [default: 3]",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help=f"Where everything is kept.  [default: ./{_DEFAULT_DATA_DIR}]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1024, 65532),
    help="Node i listens on P+10*(i-1) (http), +1 (grpc), +2 (metrics), +3 (peers); fixed for a "
    "data directory.  [default: 7420]",
)
@click.option("--ephemeral", is_flag=True, help="Remove the data on exit.")
@click.option(
    "--create-on-push/--no-create-on-push",
    default=True,
    show_default=True,
    help="Whether a push to an unknown path creates the repository.",
)
@click.option(
    "--ssh-key",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Also serve git over SSH, on port P+5, and accept this public key "
    "(~/.ssh/id_ed25519.pub).",
)
@click.option(
    "--set",
    "overrides",
    multiple=True,
    metavar="SECTION.KEY=VALUE",
    help="A value for every node's configuration file, until the next start; may be repeated. "
    "Sections: raft, storage, limits, workers, git, callbacks, imports, backup, tier.",
)
@click.option(
    "--restore-from",
    metavar="URL",
    help="Start with the contents of this archive. The demo only reads the archive.",
)
@click.option(
    "--at",
    type=PointInTime(or_revision=True),
    help="The time to restore to: ISO 8601, or '10m ago'.",
)
@click.option(
    "--key-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The key of that archive, if it is encrypted.",
)
def command(
    nodes: int | None,
    data_dir: Path | None,
    base_port: int | None,
    ephemeral: bool,
    create_on_push: bool,
    ssh_key: Path | None,
    overrides: tuple[str, ...],
    restore_from: str | None,
    at: datetime | Revision | None,
    key_file: Path | None,
) -> None:
    """Runs a cluster on localhost, each node with real processes and its own directory.

    Prints the clone URLs and things to try once every node is ready, and writes demo.json. Ctrl-C
    stops every node. The data is kept (unless --ephemeral), and the next start finds the same
    repositories. The demo does not restart a node that was killed.

    \b
    Examples:
      quorepo demo
      quorepo demo --nodes 5 --data-dir /tmp/five --base-port 9000 --ephemeral
      quorepo demo --restore-from file:///mnt/backup --at '10m ago' --ephemeral
    """
    require_linux()
    from quorepo.rpc.cli.demo.demo_folder import prepare
    from quorepo.rpc.cli.demo.run_demo import run_demo
    from quorepo.rpc.node.requirements import check_machine
    from quorepo.storage.errors import ConfigError, Unavailable

    if restore_from is None and (at or key_file):
        raise click.UsageError("--at and --key-file need --restore-from")

    if data_dir is None and ephemeral:
        # Use a new folder, because --ephemeral must never remove what an earlier demo kept.
        # It holds keys, so it is also removed when the start is refused.
        folder = tempfile.TemporaryDirectory(prefix="quorepo-demo-", ignore_cleanup_errors=True)
        data_dir = Path(click.get_current_context().with_resource(folder))
    data_dir = data_dir or Path(_DEFAULT_DATA_DIR)

    try:
        check_machine(data_dir / "n1")  # no warnings: a demo may be in memory
        layout = prepare(
            data_dir,
            nodes,
            base_port,
            ephemeral=ephemeral,
            create_on_push=create_on_push,
            overrides=overrides,
            ssh_key=ssh_key.read_bytes() if ssh_key else None,
        )

        restore = None
        if restore_from is not None:
            source = ArchiveOptions(as_url(restore_from), key_file)
            restore = functools.partial(_restore, source, at)
        run_demo(layout, click.echo, restore)
    except ConfigError as error:
        advice = error.next_step
        if "MAKELEVEL" in os.environ and "--" in advice:  # make would reject the option
            advice += '; with make, pass options as in: make demo DEMO_ARGS="--base-port 9000"'
        raise Failure(error.message, next_step=advice, exit_code=EXIT_FAILED) from error
    except Unavailable as error:
        raise Failure(
            error.message, next_step=error.next_step, exit_code=EXIT_UNAVAILABLE
        ) from error


def _restore(source: ArchiveOptions, at: datetime | Revision | None, layout: DemoLayout) -> None:
    from quorepo.cluster.backup.fence_record import REHEARSAL_FILE
    from quorepo.rpc.cli.restore.cluster import RestoreOptions, restore_demo
    from quorepo.rpc.config.node_config import load_config

    if any(node.log.exists() for node in layout.nodes):
        raise Failure(
            f"the demo in {layout.root} has run before",
            unchanged=True,
            next_step="leave out --restore-from to start it, or choose another --data-dir",
            exit_code=EXIT_REFUSED,
        )
    for node in layout.nodes:  # first, so that no crash leaves a restored node without its mark
        data_dir = load_config(node.config).node.data_dir
        data_dir.mkdir(mode=0o700, exist_ok=True)
        (data_dir / REHEARSAL_FILE).touch()
    restore_demo(RestoreOptions(source, at), layout.nodes[0].config)
