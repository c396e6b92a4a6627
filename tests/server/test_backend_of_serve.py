"""``serve`` asks a backend that knows only SQL and HTTP, configured as in the manual."""

import asyncio
import re

import centrifuge
import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.procedures import call, connect
from tests.support.processes import ROOT
from tests.support.site import Site
from tests.support.waiting import until

SECRET = "the-secret-of-the-tests"
(CONFIG,) = re.findall(r"```toml\n(.*?)```", (ROOT / "docs/clients/backend.md").read_text(), re.S)
ROOM = f'backend_secret = "{SECRET}"\n[streams.room]\n'
RPC = '[backend]\nrpc = "http://127.0.0.1:1/"\n'


@ON_ONE_DATABASE
@pytest.mark.timeout(180)
async def test_a_player_joins_with_the_state_and_plays(serve, engine, tmp_path):
    def record(data):
        with connect(engine.url) as backend:
            call(backend, data=str(data))
            backend.commit()

    def subscribe(request):
        record(1)
        with connect(engine.url) as backend, backend.cursor() as cursor:
            cursor.execute("CALL zzol_position(%s)", (request["channel"],))
            offset, epoch = cursor.fetchone()
        record(2)
        return {"result": {"data": [1], "offset": offset, "epoch": epoch}}

    got = []

    class Events(centrifuge.SubscriptionEventHandler):
        async def on_subscribed(self, context):
            got.append(context.data)

        async def on_publication(self, context):
            got.append(context.pub.data)

    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/backend_secret").write_text(SECRET + "\n")
    async with Site().running() as site:
        site.answers = {"connect": {"result": {"user": "ann"}}, "subscribe": subscribe}
        site.answers["rpc"] = lambda request: record(request["data"]) or {"result": {"data": request["user"]}}
        config = CONFIG.replace("http://backend:3000/relay/", site.url("")).replace("cookies", "timeout = 9\ncookies")
        server = await asyncio.to_thread(serve, config, ZZOL_TOKEN_KEY="")
        client = centrifuge.Client(server.socket_url)
        room = client.new_subscription("room:A", events=Events())
        try:
            await client.connect()
            await room.subscribe()
            assert (await until(lambda: len(got) >= 2, 60), got) == (None, [[1], 2])
            assert (await client.rpc("move", 3)).data == "ann"
            await until(lambda: len(got) >= 3, 60)
            cursor = client.new_subscription("cursor:A", events=Events())
            site.answers["subscribe"] = {"result": {"data": "cursors"}}
            await cursor.subscribe()
            await until(lambda: len(got) >= 4, 60)
            await cursor.publish(4)
            await until(lambda: len(got) >= 5, 60)
        finally:
            await client.disconnect()
    assert got == [[1], 2, 3, "cursors", 4]
    assert {each.headers["X-Zzol-Secret"] for each in site.seen} == {SECRET}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[streams.room]\n" + RPC, "set ZZOL_BACKEND_SECRET"),
        ('backend_secret = "hunter2"\n[streams.room]\n' + RPC, "at least 20"),
        (ROOM + RPC + 'secret = "hunter2"', "backend_secret"),
        (ROOM + RPC + 'conect = "x"', "did you mean 'connect'"),
        (ROOM + RPC + 'timeout = "1m"', "shorter than the command_timeout limit"),
        (ROOM + '[backend]\nrpc = "ftp://a:hunter2@b"', "[backend]: rpc is not an HTTP address"),
        (ROOM + 'subscribe = "backend"', "no URL for subscribe"),
        (ROOM + RPC, "there is no key"),
        ('token_jwks_url = "keys.json"\ntoken_audience = "game"\n[streams.room]', "JWKS URL is not an HTTP address"),
    ],
)
def test_mistakes_are_explained(tmp_path, text, said):
    (tmp_path / "relay.toml").write_text(text)
    answer = run_cli("serve", "--check", "--config", str(tmp_path / "relay.toml"))
    assert (answer.code, said in answer.err, "hunter2" in answer.err) == (2, True, False), answer.err
