import pytest

from tests.support.consumers import FAST
from tests.typed.models import Joined, Left, Rolled
from zzol_relay import Stream


@pytest.fixture
async def plain(sqlite_engine, make_relay, request):
    """A relay that has declared nothing, and is not started. Its settings may be the fixture's parameter."""
    streams = [Stream(name="room", groups=True), Stream(name="chat", groups=True)]
    relay = make_relay(sqlite_engine, streams, start=False, **FAST | getattr(request, "param", {}))
    yield relay
    await relay.__aexit__()


@pytest.fixture
def relay(plain):
    """The ``plain`` relay, with the event types of the ``room`` stream declared."""
    plain.declare("room", joined=Joined, left=Left, rolled=Rolled, closed=None)
    return plain
