"""Prints the counts as JSON: `python -m support.push_cost`, in an empty folder."""

import json

from support.push_cost.repeatable import make_repeatable
from support.virtual_time import run_in_virtual_time


def main():
    make_repeatable()

    # Only now, because a module may bind a clock while it is imported.
    from support.push_cost.workloads import count_workloads

    print(json.dumps(run_in_virtual_time(count_workloads())))


if __name__ == "__main__":
    main()
