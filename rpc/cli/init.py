"""`quorepo init`: writes a new node's configuration and secrets."""

from pathlib import Path

import click

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import output_option
from quorepo.rpc.cli.common.output import emit_done
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.node.default_paths import DEFAULT_FOLDER


@click.command("init")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), default=DEFAULT_FOLDER)
@click.option(
    "--bootstrap",
    is_flag=True,
    help="Bootstrap a new cluster: from this node alone, or from several listed with --join.",
)
@click.option(
    "--bootstrap-expect",
    "expect",
    type=click.IntRange(1, 9),
    help="Bootstrap a new cluster from this many nodes, listed with --join.",
)
@click.option(
    "--join",
    multiple=True,
    metavar="HOST:PORT",
    help="Peer address of a member, or of a founding node; may be repeated.",
)
@click.option("--name", help="Name of the node.  [default: host name of the machine]")
@click.option(
    "--advertise",
    metavar="HOST",
    help="Address at which others reach the node.  [default: host name of the machine]",
)
@click.option(
    "--public-url",
    metavar="URL",
    help="URL that leads clients to any node. The node's certificates include its host.",
)
@click.option(
    "--backup-url",
    metavar="URL",
    help="Archive for the continuous backup. A new cluster gets a key, and a node that joins "
    "needs a copy of it.",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65532),
    default=7420,
    show_default=True,
    help="Port for git over HTTP; +1 gRPC, +2 metrics, +3 peers.",
)
@output_option
def command(
    folder: Path,
    bootstrap: bool,
    expect: int | None,
    join: tuple[str, ...],
    name: str | None,
    advertise: str | None,
    public_url: str | None,
    backup_url: str | None,
    base_port: int,
    output: str,
) -> None:
    """Writes FOLDER/quorepo.toml, with comments, and the node's secrets (mode 0600).

    FOLDER defaults to /var/lib/quorepo, where the other commands look for the file.

    The node keeps everything in FOLDER: it reads secrets/, and creates tls/ and data/. No existing
    file is overwritten. Without --name and --advertise, you can copy the folder to every founding
    node before the first start.

    \b
    Examples:
      quorepo init /var/lib/quorepo --bootstrap --backup-url s3://company-backups/git
      quorepo init /var/lib/quorepo --join git1.example.com:7423
      quorepo init cluster --bootstrap --join n1:7423 --join n2:7423 --join n3:7423
    """
    require_linux()
    from quorepo.rpc.node.init import InitPlan, initialize
    from quorepo.storage.errors import ConfigError

    # A single --join could as well name a member of an existing cluster, so it stays refused.
    if bootstrap and expect is None and len(join) > 1:
        bootstrap = False
        expect = len(join)

    plan = InitPlan(
        bootstrap=bootstrap,
        expect=expect,
        join=join,
        name=name,
        advertise=advertise,
        public_url=public_url,
        backup_url=backup_url,
        base_port=base_port,
    )
    try:
        written = initialize(folder, plan)
    except ConfigError as error:
        raise Failure(error.message, next_step=error.next_step, exit_code=EXIT_USAGE) from error
    document = {
        "config": str(written.config),
        "files": [str(path) for path in written.files],
        "next": written.next_steps,
    }
    lines = [f"wrote {path}" for path in written.files]
    if plan.is_new_cluster:
        lines.append("LFS files go over HTTPS, also for SSH remotes (listen.lfs_over_ssh = false)")
    lines += ["next:", *(f"  {step}" for step in written.next_steps)]
    emit_done(document, output, "\n".join(lines))
