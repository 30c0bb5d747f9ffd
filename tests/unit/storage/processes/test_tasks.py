"""Work outlives a cancelled caller, and its expected failure is not logged as a crash."""

import asyncio
import logging

from quorepo.storage.errors import Rejected
from quorepo.storage.processes.tasks import log_failure, shielded


async def test_rejection_after_the_caller_left_is_not_logged_as_an_error(caplog):
    caplog.set_level(logging.INFO)
    work = asyncio.get_running_loop().create_future()
    log_failure(work, "commit")
    caller = asyncio.ensure_future(shielded(work))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    assert caller.cancelled()
    work.set_exception(Rejected("needs a review"))
    await asyncio.wait([work])
    assert [line.levelname for line in caplog.records] == ["INFO"]
