"""Files that have no free links, as after 65,000 forks."""

import errno
import os
import uuid

import pytest

_LINKS_MAX = 70_000  # ext4 allows 65,000 and btrfs 65,535


def use_up_links(path, folder):
    """Links below `folder` stand in for earlier forks."""
    beside = folder / uuid.uuid4().hex
    beside.mkdir(parents=True)
    try:
        for number in range(_LINKS_MAX):
            os.link(path, f"{beside}/{number}")
    except OSError as error:
        if error.errno != errno.EMLINK:
            raise
    else:
        pytest.skip(f"the file system of {path} allows more than {_LINKS_MAX} links")


def limit_links(monkeypatch, count):
    """In this process, every file system allows only so many links."""
    link = os.link

    def limited(source, target):
        if not os.path.lexists(target) and os.stat(source).st_nlink >= count:
            raise OSError(errno.EMLINK, os.strerror(errno.EMLINK))
        link(source, target)

    monkeypatch.setattr(os, "link", limited)
