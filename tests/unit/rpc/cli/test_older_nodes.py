"""Commands decide by fields, whatever the wording, and still understand the texts of 0.8.0."""

import pytest

from quorepo.cluster.node_phase import NodePhase
from quorepo.rpc.cli.common import older_nodes
from quorepo.rpc.client.by_name import taken
from quorepo.storage.errors import NotFound, Rejected
from quorepo.types import MirrorStatus
from quorepo.v1 import mirror_pb2


@pytest.mark.parametrize(
    ("error", "field"),
    [
        (Rejected("any words", next_step="set allow_empty", needs_field="author"), "author"),
        (Rejected("author is required: a commit has to be made"), "author"),
        (Rejected("no", next_step="remove the markers, or set allow_markers"), "allow_markers"),
        (Rejected("no", next_step="merge with a commit"), ""),
    ],
)
def test_the_field_that_a_request_needs(error, field):
    assert older_nodes.needed_field(error) == field


def test_a_missing_revision_differs_from_a_missing_branch():
    assert older_nodes.lacks_revision(NotFound("any words", missing="revision"), "x")
    assert older_nodes.lacks_revision(NotFound("'x' is no ref and no object"), "x")
    assert not older_nodes.lacks_revision(NotFound("no branch 'x'", missing="ref"), "x")


@pytest.mark.parametrize(
    ("sent", "found"),
    [
        ({"has_diverged": True}, (True, False)),
        ({"lacks_lfs_files": True}, (False, True)),
        ({"left_alone": [{"reason": "has diverged from the source"}]}, (True, False)),
        ({"left_alone": [{"reason": "diverged: the remote has 12ab"}]}, (True, False)),
        ({"left_alone": [{"reason": "refused: diverged"}]}, (False, False)),
        ({"warning": "1 of 3 LFS files did not come ('a.bin')"}, (False, True)),
    ],
)
def test_what_is_wrong_with_a_mirror(sent, found):
    status = taken(MirrorStatus, mirror_pb2.MirrorStatus(**sent))
    assert (older_nodes.has_diverged(status), older_nodes.lacks_lfs_files(status)) == found


def test_phases_keep_the_values_that_released_nodes_send_and_compare():
    released = (
        "forming,joining,rejoining,waiting to be added,waiting to be replaced,"
        "waiting for the record,waiting for the recorded cluster,installing a snapshot,catching-up,"
        "serving,draining,drained,removed,superseded,wrong disk,not serving,core is not running"
    )
    assert set(released.split(",")) <= set(NodePhase)
