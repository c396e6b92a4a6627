"""An async handler's session class is a cached subclass, which must not hide later changes to its base."""

from unittest import mock

from sqlalchemy.ext.asyncio import AsyncSession

from zzol_relay.consumers.unfinished_work import call_and_await, watched_session_class


async def test_a_patch_applies_for_as_long_as_it_lasts():
    class Own(AsyncSession):
        async def price(self):
            return "real"

    async def fake(session):
        return "fake"

    prices = []

    async def handler(session, event):
        prices.append(await session.price())

    for patch in (fake, Own.price, mock.AsyncMock(return_value="mock")):
        with mock.patch.object(Own, "price", patch):
            await call_and_await(handler, watched_session_class(Own)(), None)
    assert prices == ["fake", "real", "mock"]
