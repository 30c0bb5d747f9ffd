"""Entry point of the process that joins a new node to its cluster.

`python -m quorepo.rpc.node.join_main --config F` passes the configuration to `quorepo.cluster`. It
runs until a member has answered, before the node's other processes start.
"""

import sys

from quorepo.storage.processes.process import run_child


def _run() -> int:
    import argparse
    import asyncio
    from pathlib import Path

    parser = argparse.ArgumentParser(prog="quorepo join")
    parser.add_argument("--config", type=Path, required=True)
    arguments = parser.parse_args()

    from quorepo.cluster.members.joining import JoinPlan, enrol_with_token
    from quorepo.rpc.config.node_config import load_config
    from quorepo.rpc.config.sections import start_logging
    from quorepo.rpc.node.enrol import tls_files

    config = load_config(arguments.config)
    start_logging("join", config.node.name, config.log)
    assert config.cluster.join_token_file is not None, "the parent looked"
    plan = JoinPlan(
        files=tls_files(config),
        token_file=config.cluster.join_token_file,
        data_dir=config.node.data_dir,
        peer_address=config.advertise.peer_address,
        contacts=config.cluster.join,
        user_tokens=config.auth.tokens_file,
    )
    asyncio.run(enrol_with_token(plan))
    return 0


def main() -> int:
    """Runs the process that joins a cluster, and returns its exit code."""
    return run_child("quorepo join", _run)


if __name__ == "__main__":
    sys.exit(main())
