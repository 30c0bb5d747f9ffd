"""When the published status of a group is made anew."""

from types import SimpleNamespace
from typing import Any

from quorepo.cluster.raft.host import StatusBoard


class Group:
    """As much of a RaftGroup as the board looks at."""

    def __init__(self) -> None:
        self.leader, self.index, self.built = "a", 1, 0

    def status_key(self) -> tuple[object, ...]:
        return (self.leader,)

    def status_indexes(self) -> tuple[object, ...]:
        return (self.index,)

    def build_status(self) -> Any:
        self.built += 1
        return SimpleNamespace(leader=self.leader, last_index=self.index)


def board() -> tuple[StatusBoard, Any]:
    group: Any = Group()
    made = StatusBoard({1: group}, now=0.0)
    made.publish([1], 1.0)
    group.built = 0
    return made, group


def test_status_of_an_unchanged_group_is_not_rebuilt() -> None:
    status, group = board()
    for step in range(10):
        status.publish([1], 2.0 + step)
    assert group.built == 0
    assert status.wake_at() == []


def test_new_leader_is_published_at_once_and_new_indexes_after_a_delay() -> None:
    status, group = board()
    group.leader = "b"
    status.publish([1], 2.0)
    assert status.get(1).leader == "b"
    group.index = 2
    status.publish([1], 2.001)
    assert status.get(1).last_index == 1
    (at,) = status.wake_at()
    assert 2.001 < at <= 2.1
    status.publish([], at)
    assert status.get(1).last_index == 2
    assert status.wake_at() == []
