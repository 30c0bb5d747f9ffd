"""Apply, indexes and queries that search a record's bytes agree with the edge that writes them."""

import pytest
from support.state.state_log import Machine, result_of

from quorepo.cluster.state.lookups import eviction, mirrors
from quorepo.cluster.state.machine.lookups.access import bindings_containing
from quorepo.cluster.state.machine.schema.policy_kinds import BINDING, MIRROR, MIRROR_STATE, WEBHOOK
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.internal.v1.webhook_pb2 import StoredWebhook, WebhookState
from quorepo.rpc.edge.access import mirror_records
from quorepo.rpc.edge.events import webhook_records
from quorepo.rpc.features.mirrors.records import State, inheriting_record
from quorepo.v1.access_pb2 import Binding

# A remote server's message can put any text into a state.
LOOKALIKE = '"is_evicted":true,"is_sealed":true,"is_failing":true,"left_alone_count":1,"warning":""'
STATES = {
    "new": State(),
    "evicted": State(is_evicted=True),
    "failing": State(is_failing=True),
    "skipping": State(left_alone_count=10),
    "warned": State(warning=LOOKALIKE),
    "healed": State(last_error=LOOKALIKE, left_alone=((LOOKALIKE, "warning"),)),
}


@pytest.fixture
def directory():
    with Machine(group=0) as machine:
        accept(machine, log_pb2.RaiseLevel(level=14))
        yield machine


def accept(directory, command):
    if isinstance(command, SetPolicy):
        command = ChangeAccess(set_policy=command)
    result = result_of(directory.apply(command))
    assert not result.HasField("rejection"), result


def add_mirror(directory, key, state, *, is_sealed=False):
    accept(directory, log_pb2.ReservePath(path=f"cache/{key}", repository_id=key, group=1))
    record = mirror_records.encoded(inheriting_record(LOOKALIKE, "", is_sealed=is_sealed))
    accept(directory, SetPolicy(kind=MIRROR, scope=key, name="pull", record=record))

    note = SetPolicy(kind=MIRROR_STATE, scope=key, name="pull", record=state.encode())
    note.mirror_digest = mirror_records.digest_of(record)
    accept(directory, note)


@pytest.mark.parametrize("state", STATES.values(), ids=STATES)
def test_grant_on_a_mirror_is_refused_only_during_its_eviction(directory, state):
    add_mirror(directory, "app", state)

    grant = ChangeAccess(set_grant={"subject": "@dev", "scope": "app", "role": "read"})
    assert result_of(directory.apply(grant)).HasField("rejection") == state.is_evicted


def test_problem_index_lists_exactly_the_mirrors_with_problems(directory):
    for key, state in STATES.items():
        add_mirror(directory, key, state)

    found = {key for key, _ in mirrors.mirrors_with_problems(directory.connection)}
    assert found == {key for key, state in STATES.items() if state.is_troubled}


@pytest.mark.parametrize("is_sealed", [False, True])
def test_search_for_sealed_mirrors_finds_a_mirror_only_if_its_sealed_flag_is_set(
    directory, is_sealed
):
    add_mirror(directory, "app", State(), is_sealed=is_sealed)
    assert bool(mirrors.any_sealed(directory.connection)) == is_sealed


def test_idle_mirrors_are_listed_for_eviction_least_recently_read_first(directory):
    for key, read_ms in {"idle": 200, "oldest": 100, "busy": 990}.items():
        add_mirror(directory, key, State(read_ms=read_ms))

    found = eviction.least_recently_read(directory.connection, "cache/", now_ms=1000, idle_ms=50)
    assert found == ["oldest", "idle"]


def test_webhook_index_lists_only_webhooks_with_waiting_deliveries(directory):
    record = StoredWebhook(url="https://ci.example/hook").SerializeToString()
    states = {
        "new": WebhookState(),
        "done": WebhookState(finished=[{}]),
        "waiting": WebhookState(finished=[{}], waiting_since_ms=1),
    }
    for name, state in states.items():
        accept(directory, SetPolicy(kind=WEBHOOK, scope="/", name=name, record=record))
        note = {"scope": "/", "name": name, "state": webhook_records.encoded(state)}
        accept(directory, ChangeAccess(note_deliveries={"notes": [note]}))

    found = webhook_records.notable_states(directory.connection)
    assert [name for _, name, _ in found] == ["waiting"]


def test_token_issuer_binding_is_found_by_each_repository_or_folder_that_it_lists(directory):
    record = Binding(repositories=["team/app", "tools/"]).SerializeToString()
    accept(directory, ChangeAccess(set_issuer={"name": "ci", "record": b"keys"}))
    accept(directory, SetPolicy(kind=BINDING, scope="/", name="ci/build", record=record))

    assert bindings_containing(directory.connection, ("team/app",))
    assert bindings_containing(directory.connection, ("tools/",))
    assert not bindings_containing(directory.connection, ("team/other",))
