"""Commits, reads and watches until the file `stop` exists. See ../test_running_clients.py."""

import os
import sys
import threading
from pathlib import Path

import quorepo
from quorepo.types import FileAction, Signature


def say(*words):
    os.write(1, f"{' '.join(words)}\n".encode())


def watch(client, repository):
    for event in client.events.watch(repository, from_beginning=True):
        for change in event.ref_changes:
            say("saw", change.new_oid)


def main(repository):
    client = quorepo.Client("git.example.com:7421", timeout_s=60)
    watcher = threading.Thread(target=watch, args=(client, repository), daemon=True)
    watcher.start()
    author = Signature("Ada", "ada@example.com")
    while watcher.is_alive() and not Path("stop").exists():
        file = FileAction("write", "file", os.urandom(8))
        done = client.operations.commit_files(
            repository, "main", [file], message="m", author=author
        )
        say("wrote", done.commit_oid)
        say("read", client.refs.get(repository, "refs/heads/main").oid)
        watcher.join(0.5)
    say("done")
    watcher.join()


if __name__ == "__main__":
    main(sys.argv[1])
