"""A program loads only what it uses, and cannot tell the difference. Each test needs an interpreter of its own."""

import pytest

OF_THE_HUB = ("zzol_relay.hub.hub", "zzol_relay.hub.clients.client", "jwt", "cryptography.x509", "websockets")
OF_SERVERS = ("zzol_relay.dashboard", "zzol_relay.server", "starlette", "uvicorn", "jinja2", "aiohttp", "alembic")
OF_A_RELAY = (
    "zzol_relay.app.process",
    "zzol_relay.outbox.recorder",
    "zzol_relay.operations.operator",
    "zzol_relay.projections.projection",
    "sqlalchemy.dialects.sqlite",
    "apscheduler",
)
OF_THE_CLASS = ("zzol_relay.app.relay", "zzol_relay.consumers.consumer", "redis")
HELP = """
sys.argv[1:] = ["--help"]
from zzol_relay.cli import main
with contextlib.suppress(SystemExit), contextlib.redirect_stdout(None):
    main()
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        ("import zzol_relay", (*OF_THE_HUB, *OF_SERVERS, *OF_A_RELAY, *OF_THE_CLASS, "typer", "rich")),
        ("from zzol_relay import Relay", (*OF_THE_HUB, *OF_SERVERS, *OF_A_RELAY, "typer", "rich")),
        (HELP, (*OF_THE_HUB, *OF_SERVERS, *OF_A_RELAY, *OF_THE_CLASS, "rich", "zzol_relay.cli.program")),
        ("import zzol_relay.cli.program", (*OF_THE_HUB, *OF_SERVERS, *OF_A_RELAY, "rich", "zzol_relay.probes")),
        ("import zzol_relay; zzol_relay.Relay('sqlite:////never/opened.db')", (*OF_THE_HUB, *OF_SERVERS, "pydantic")),
    ],
    ids=["import", "class", "help", "commands", "relay"],
)
def test_what_is_not_used_is_not_loaded(program, unwanted, run_child):
    script = f"import contextlib, sys\n{program}\nprint([name for name in {unwanted} if name in sys.modules])"
    assert run_child(script).output() == ["[]"]


@pytest.mark.release
def test_a_relay_that_was_made_loads_nothing_more_while_it_works(run_child, sqlite_engine, cli_env):
    """An import would hold up a commit or the event loop. In a thread, it could leave a forked child a held lock."""
    script = """
        import asyncio, os, sys, time
        from sqlalchemy import create_engine
        from zzol_relay import Relay, Stream

        def ours():
            return {name for name in list(sys.modules) if name.startswith(("zzol_relay", "sqlalchemy.dialects"))}

        async def main():
            engine = create_engine(os.environ["ZZOL_DATABASE_URL"])
            relay = Relay(engine, [Stream(name="room", groups=True)])
            handled = []
            relay.consumer("reader", stream="room")(lambda session, event: handled.append(event))
            loaded = ours()
            async with relay, relay.subscribe("room", lambda stream, entries: None):
                with relay.begin(engine) as connection:
                    relay.record(connection, "room:A", "created")
                while not handled:
                    await asyncio.sleep(0.01)
                relay.beat()
                relay.health()
                print(sorted(ours() - loaded))
                hub = relay.hub("room", tokens=None)
                loaded = ours()
                async with hub:
                    await relay.snapshot("room:A", lambda session: {})
                    relay.beat()
            print(sorted(ours() - loaded))

        asyncio.run(main())
    """
    assert run_child(script, **cli_env).output()[-2:] == ["[]", "[]"]


FIRST_USES = """
    import importlib, inspect, os, pickle, pkgutil, sys, traceback, typing
    import zzol_relay

    def in_a_fork(use):
        '''Each fork begins with a hub that is not loaded.'''
        if os.fork() == 0:
            try:
                use()
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        assert os.wait()[1] == 0, use
"""


@pytest.mark.release
def test_each_first_use_finds_the_names_and_their_types(run_child):
    script = """
    def attributes():
        assert zzol_relay.migrations.__all__
        assert zzol_relay.hub.Hub.__name__ == "Hub"
        assert zzol_relay.projections.Timer and zzol_relay.tracing.__all__

    def listing():
        assert set(zzol_relay.hub.__all__) <= set(dir(zzol_relay.hub))
        assert not hasattr(zzol_relay.hub, "__wrapped__") and "zzol_relay.hub.hub" not in sys.modules
        assert not hasattr(zzol_relay.hub, "Hubb")
        assert set(zzol_relay.__all__) <= set(dir(zzol_relay))
        assert not hasattr(zzol_relay, "Relayy")

    def star():
        names = {}
        exec("from zzol_relay.hub import *; from zzol_relay.projections import *", names)
        assert names.keys() == {"__builtins__", *zzol_relay.hub.__all__, *zzol_relay.projections.__all__}
        exec("from zzol_relay import *", names)
        assert names.keys() > set(zzol_relay.__all__)

    def hints():
        assert typing.get_type_hints(zzol_relay.Relay.hub)["limits"] == zzol_relay.hub.Limits | None
        for name, method in inspect.getmembers(zzol_relay.Relay, inspect.isfunction):
            if name != "dashboard":  # its types come with an extra
                typing.get_type_hints(method)

    def unpickling():
        assert pickle.loads(b"czzol_relay.hub.limits\\nLimits\\n.") is zzol_relay.hub.Limits
        assert pickle.loads(b"czzol_relay.operations.results\\nRetry\\n.") is zzol_relay.Retry

    for use in (attributes, listing, star, hints, unpickling):
        in_a_fork(use)
    """
    run_child(FIRST_USES + script).output()
