"""git's credential helper for one saved login; see gitcredentials(7).

Users' git configuration names this module and its arguments, so neither may change. It is no
subcommand, because loading the command line would delay every fetch.
"""

from __future__ import annotations

import sys
from pathlib import Path

from quorepo.rpc.cli.common.saved_login import LoginError, current_token


def main(login_file: str, action: str) -> None:
    """Answers `get`. It ignores `erase`, because one refusal must not end a login."""
    sys.stdin.buffer.read()
    if action != "get":
        return
    try:
        answer = f"username=quorepo\npassword={current_token(Path(login_file))}\n"
    except LoginError as error:
        print(f"quorepo: {error}", file=sys.stderr)
        answer = "quit=1\n"  # or git would prompt for a password
    sys.stdout.buffer.write(answer.encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
