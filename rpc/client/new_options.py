"""Explains why a node of an older release refused a request.

Such a node drops a field that it does not know. So each option up to level 12 has a field that
takes the place of a required one, and the node complains about the missing one. Later options state
their level instead (`rpc/common/option_levels.py`), so this table does not grow. Uses no network.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from google.protobuf.message import Message

from quorepo.rpc.client.errors import ApiError, InvalidArgument, node_too_old
from quorepo.rpc.common.option_levels import newest_option

_MOMENT_AS_PATH = re.compile(r"repository path .*[.]git/at/.* has the component")
# By the name of a request's field: the option in words, and a part of the older node's refusal.
# A node that knows the field must not use that part for a request that sets the field.
_OPTIONS = {
    "past_open": ("a past that is open to readers", "set description or read_only"),
    "rule_with_quota": ("quotas", "'' is no path"),
    "rule_with_ban": ("bans", "'' is no path"),
    "rule_with_signatures": ("signed commits", "'' is no path"),
    "destination": ("a destination ref or resolutions", "'': ref name has an empty component"),
    "pick": ("the check of a cherry-pick or revert", "a revision must have 1 to"),
    "create_target": ("these options of a new repository", "repository path '' is empty"),
    "fork_target": ("these options of a fork", "repository path '' is empty"),
    "limited": ("a token that is limited to refs", "'' is no path"),
    "foreign": ("a revision of another repository", "a revision must have 1 to"),
}
# The same for options that no field of the request's header shows.
SUBMODULES = ("submodules", ": mode 160000 is none of")
PATCHES = ("patches", "author needs a name")
ISSUER_URLS = ("issuers with a URL", "a path that its tokens stay below")
# Options with a level whose field name would mislead.
_DESCRIPTIONS = {"folder": "changing a folder's options", "rule_with_files": "protecting files"}


@contextlib.contextmanager
def explaining_unknown(option: tuple[str, str]) -> Iterator[None]:
    """Turns an older node's refusal of one option, such as SUBMODULES, into NODE_TOO_OLD."""
    name, refusal = option
    try:
        yield
    except InvalidArgument as error:
        if refusal in str(error):
            what = f"the node does not know {name}"
            raise node_too_old(what, error.conclusion, error.request_id) from error
        raise


@contextlib.contextmanager
def explaining_refusal(header: Message) -> Iterator[None]:
    """Turns the refusal of a new option into NODE_TOO_OLD."""
    try:
        yield
    except ApiError as error:
        level, name = newest_option(header)
        if level and error.reason == "NODE_TOO_OLD":
            option = _DESCRIPTIONS.get(name, f"the option {name}")
            what = f"{option} needs a node of level {level}"
            raise node_too_old(what, error.conclusion, error.request_id) from error
        if _MOMENT_AS_PATH.search(str(error)):
            what = "the node cannot read a repository as of a moment"
            raise node_too_old(what, error.conclusion, error.request_id) from error
        for field, _ in header.ListFields():
            option, refusal = _OPTIONS.get(field.name, ("", ""))
            if option and refusal in str(error):
                what = f"the node does not know {option} in this call"
                raise node_too_old(what, error.conclusion, error.request_id) from error
        raise
