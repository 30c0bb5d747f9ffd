"""Work of a core that nobody waits for does not end unseen."""

import asyncio

from support.peer_nodes import wait_until

from quorepo.cluster.background import Background


async def test_failed_task_ends_the_process_but_shutdown_does_not() -> None:
    """A cancelled call took the task with it that looked for moved members; nothing told."""
    ends: list[str] = []
    background = Background(lambda error: ends.append(str(error)))
    waited_for: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def waits(future: asyncio.Future[None]) -> None:
        await future

    async def fails() -> None:
        raise ValueError("a bug")

    async def returns() -> None: ...

    background.spawn(waits(waited_for), "waiting")
    background.spawn(waits(asyncio.get_running_loop().create_future()), "working")
    background.spawn(fails(), "failing")
    background.spawn(returns(), "finishing")
    waited_for.cancel()
    await wait_until(lambda: len(ends) >= 2)
    assert sorted(ends) == ["'waiting' was cancelled by what it waited for", "a bug"]
    await background.cancel()
    assert len(ends) == 2
