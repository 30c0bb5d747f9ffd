"""The lookups of each tick find their mirrors without reading the idle ones."""

from support.state.state_log import Machine

from quorepo.cluster.state.lookups import mirrors
from quorepo.cluster.state.machine.schema.formats import ACCESS_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, MIRROR_ASKED, MIRROR_STATE
from quorepo.rpc.edge.access.mirror_records import encoded
from quorepo.rpc.features.mirrors.records import State, inheriting_record

STATES = {
    "own/failing": State(is_failing=True),
    "own/healed": State(last_error='"is_failing":true,"warning":"x"'),
    "own/skipping": State(left_alone_count=10),
    "own/warned": State(warning='"ü'),
}


def steps_of_lookups(idle):
    with Machine() as machine:
        state, steps = machine.connection, []
        migrate(state, ACCESS_FORMAT)
        for path in [*STATES, *(f"idle/{number}" for number in range(idle))]:
            state.execute("INSERT INTO paths VALUES (?1, ?1, 1, 0)", (path,))
            for kind, record in {
                MIRROR: encoded(inheriting_record("", "", is_sealed=path in STATES)),
                MIRROR_STATE: STATES.get(path, State()).encode(),
                MIRROR_ASKED: b"10" if path in STATES else b"9",
            }.items():
                row = kind, path, record
                state.execute("INSERT INTO policies VALUES (?, ?, 'pull', ?)", row)
        state.set_progress_handler(lambda: steps.append(1), 1)
        troubled = [(path, "pull") for path, one in STATES.items() if one.is_troubled]
        assert mirrors.mirrors_with_problems(state) == troubled
        assert mirrors.any_sealed(state)
        assert sorted(mirrors.requested_after(state, 9)) == [*STATES]
        assert [row.path for row in mirrors.mirrors_below(state, "own/")] == [*STATES]
        assert len(mirrors.mirrors_in(state, [*STATES])) == len(STATES)
        return len(steps)


def test_cost_of_mirror_lookups_does_not_grow_with_the_number_of_idle_mirrors():
    assert steps_of_lookups(idle=100) == steps_of_lookups(idle=30)
