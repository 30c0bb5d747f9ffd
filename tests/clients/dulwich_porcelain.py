"""dulwich's `porcelain` as a command line in git's own words.

    dulwich_porcelain.py clone [--depth N] URL DIRECTORY
    dulwich_porcelain.py fetch origin
    dulwich_porcelain.py push origin REFSPEC…

The credential stands in the URL; for SSH it is in GIT_SSH_COMMAND. dulwich's own command is no
substitute, because it exits with 0 after a refused ref.
"""

import argparse
import sys

from dulwich import porcelain


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("command", choices=["clone", "fetch", "push"])
    parser.add_argument("--depth", type=int)
    parser.add_argument("remote")
    parser.add_argument("rest", nargs="*")
    arguments = parser.parse_args()

    if arguments.command == "clone":
        (directory,) = arguments.rest
        porcelain.clone(arguments.remote, directory, depth=arguments.depth).close()
        return 0
    if arguments.command == "fetch":
        porcelain.fetch(".", arguments.remote)
        return 0
    result = porcelain.push(".", arguments.remote, arguments.rest)
    return 3 if any((result.ref_status or {}).values()) else 0  # 1 is for an exception


if __name__ == "__main__":
    sys.exit(main())
