"""The relay warns about an async callback that it accepts but never awaits."""

import functools

import pytest

from zzol_relay import Relay, Stream, migrate
from zzol_relay.hub import Forward
from zzol_relay.migrations import include_name
from zzol_relay.reshard.resharding import Resharding
from zzol_relay.testing import RecordedEvents


def hub(relay, **options):
    return relay.hub("room", tokens=None, anonymous=True, **options)


def projection(relay, apply=lambda state, entry: (state, None), **options):
    return relay.projection("taps", stream="room", state=int, apply=apply, **options)


REGISTER = {
    "on_loss": lambda relay, callback: relay.subscribe("room", on_loss=callback),
    "listener": lambda relay, callback: relay.subscribe("room", callback),
    "observer": lambda relay, callback: relay.observe(callback),
    "presence_listener": lambda relay, callback: hub(relay, presence=True).watch_presence(callback),
    "unsubscribe": lambda relay, callback: hub(relay, unsubscribe=callback),
    "send": lambda relay, callback: hub(relay, send=callback),
    "render": lambda relay, callback: hub(relay, render=callback),
    "allow": lambda relay, callback: Forward(allow=callback),
    "apply": lambda relay, callback: projection(relay, apply=callback),
    "timers": lambda relay, callback: projection(relay, timers=callback),
    "on_change": lambda relay, callback: projection(relay, on_change=callback),
    "in_use": lambda relay, callback: projection(relay, in_use=callback),
    "restore": lambda relay, callback: projection(relay, restore=callback),
    "upcast": lambda relay, callback: relay.consumer("a", stream="room", upcast=callback)(lambda session, event: None),
    "also": lambda relay, callback: include_name(callback),
    "where": lambda relay, callback: RecordedEvents().none(callback),
}


@pytest.fixture
def relay(tmp_path):
    streams = [Stream(name="room", groups=True)]
    return Relay(f"sqlite:///{tmp_path}/app.db", streams, redis_url=f"unix://{tmp_path}/unused.sock")


def warnings_in(caplog):
    return [(record.argument, record.callback) for record in caplog.records if "never awaited" in record.getMessage()]


@pytest.mark.parametrize("argument", REGISTER)
def test_an_async_callable_is_accepted_with_a_warning(relay, caplog, argument):
    class Callback:
        async def __call__(self, *arguments):
            pass

    REGISTER[argument](relay, Callback())

    assert warnings_in(caplog) == [(argument, f"{__name__}.{Callback.__qualname__}")]


def test_an_async_def_is_reported_once_and_without_its_arguments(relay, caplog):
    async def reload(password, loss):
        pass

    for _ in range(2):
        relay.subscribe("room", on_loss=functools.partial(reload, "hunter2"))

    assert warnings_in(caplog) == [("on_loss", f"{__name__}.{reload.__qualname__}")]
    assert "hunter2" not in caplog.text


def test_awaited_callbacks_and_plain_wrappers_cause_no_warning(relay, caplog):
    async def callback(*arguments):
        pass

    hub(relay, subscribe=callback, snapshot=callback, publish=callback, rpc=callback)
    relay.subscribe("room", on_loss=functools.wraps(callback)(lambda loss: None))

    assert warnings_in(caplog) == []


def test_an_async_progress_callback_of_a_reshard_is_reported(relay, caplog, monkeypatch, tmp_path):
    async def report(line):
        pass

    monkeypatch.setattr(Resharding, "run", lambda self: None)
    migrate(f"sqlite:///{tmp_path}/app.db")
    relay.reshard("room", 2, progress=report)

    assert warnings_in(caplog) == [("progress", f"{__name__}.{report.__qualname__}")]
