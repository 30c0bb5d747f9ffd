import pytest
from support.state.watched_nodes import CLOCK, Network, Node

from quorepo.cluster.repair import comparison, peers, recount, repairer, replica, scrub, watch


@pytest.fixture
def network(monkeypatch):
    """The other members. It also puts the code under the clock of `in_virtual_time`."""
    for module in (comparison, peers, recount, repairer, replica, scrub, watch):
        monkeypatch.setattr(module, "time", CLOCK)
    return Network()


@pytest.fixture
def make_node(tmp_path, network):
    made = []

    def make(name, group=1):
        made.append(Node(name, tmp_path / name, network, group))
        return made[-1]

    yield make
    for node in made:
        node.store.close()


@pytest.fixture
def node(make_node):
    return make_node("a")
