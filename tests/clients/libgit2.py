"""libgit2 as a command line in git's own words, by way of pygit2.

    libgit2.py clone [--depth N] URL DIRECTORY
    libgit2.py fetch origin
    libgit2.py push origin REFSPEC…

The credential stands in the URL; for SSH it is the key in the file QUOREPO_KEY.
Exit code 3: the call returned normally, but a ref was refused.
"""

import argparse
import os
import sys
from urllib.parse import urlsplit

import pygit2


class Callbacks(pygit2.RemoteCallbacks):
    """Gives the credential once, and shows what the server refuses."""

    def __init__(self) -> None:
        super().__init__()
        self.refused = False
        self._asked = False

    def credentials(self, url: str, *_: object) -> pygit2.UserPass | pygit2.Keypair:
        if self._asked:
            raise PermissionError("the server does not take the credential")
        self._asked = True
        if key := os.environ.get("QUOREPO_KEY"):
            return pygit2.Keypair("git", f"{key}.pub", key, "")
        parts = urlsplit(url)
        return pygit2.UserPass(parts.username or "", parts.password or "")

    def certificate_check(self, *_: object) -> bool:
        return True

    def push_update_reference(self, refname: str, message: str | None) -> None:
        if message is not None:
            self.refused = True
            print(f"{refname}: {message}", file=sys.stderr)


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("command", choices=["clone", "fetch", "push"])
    parser.add_argument("--depth", type=int, default=0)
    parser.add_argument("remote")
    parser.add_argument("rest", nargs="*")
    arguments = parser.parse_args()
    callbacks = Callbacks()
    if arguments.command == "clone":
        (directory,) = arguments.rest
        pygit2.clone_repository(
            arguments.remote, directory, callbacks=callbacks, depth=arguments.depth
        )
        return 0
    remote = pygit2.Repository(".").remotes[arguments.remote]
    if arguments.command == "fetch":
        remote.fetch(callbacks=callbacks)
    else:
        remote.push(arguments.rest, callbacks=callbacks)
    return 3 if callbacks.refused else 0


if __name__ == "__main__":
    sys.exit(main())
