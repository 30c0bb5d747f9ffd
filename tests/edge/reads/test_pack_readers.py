"""What the edge tells its core about the revisions that requests read."""

from support.waiting import eventually

from quorepo.rpc.edge.reads.pack_readers import Readers, readers_job


def test_push_pins_its_revision_until_it_ends_and_a_watch_pins_none(
    api, client, work, path, monkeypatch
):
    node = api.under_test
    job = readers_job(
        node.core,
        node.edge.replica.states,
        node.edge.access.guard.contexts,
        node.edge.fronts.readers,
    )
    work.commit("first")
    work.git("push", node.url(path), "main")
    watch = iter(client.events.watch(path, from_beginning=True, timeout_s=60))
    repository_id, during, propose = next(watch).repository_id, [], node.core.propose

    async def report():
        await job.step()
        return dict(node.core.tier.readers.counters)

    async def reporting(*arguments, **options):
        result = await propose(*arguments, **options)
        during.append(await report())
        return result

    monkeypatch.setattr(node.core, "propose", reporting)
    work.commit("second")
    work.git("push", node.url(path), "main")
    assert during == [{repository_id: 1}]
    eventually(lambda: node.do(report()) == {})
    assert node.core.tier.readers.applied_index


def test_pack_reader_report_rereads_the_applied_index_only_after_a_state_change(
    api, work, path, monkeypatch
):
    node = api.under_test
    states = node.edge.replica.states
    readers = Readers(states, [])
    monkeypatch.setattr(type(states), "change_number", 1)
    node.do(readers.report())
    before = node.do(readers.report()).applied_index

    work.commit("first")
    work.git("push", node.url(path), "main")
    node.do(readers.report())
    assert node.do(readers.report()).applied_index == before

    monkeypatch.setattr(type(states), "change_number", 2)
    node.do(readers.report())
    assert node.do(readers.report()).applied_index > before
