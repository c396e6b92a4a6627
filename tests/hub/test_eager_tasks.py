"""The hub works on an event loop that starts tasks eagerly."""

import asyncio
import sys

import pytest

from tests.support.waiting import until


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_the_server_can_subscribe_and_block_a_user(serve):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    served = await serve()
    await served.peer(user="ann")

    await served.hub.subscribe("room:A", "ann")
    await until(lambda: served.hub.members("room:A"))

    await served.hub.block("ann", "room:A")
    await until(lambda: not served.hub.members("room:A"))
