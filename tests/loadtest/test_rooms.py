"""``python -m loadtest rooms`` drives a hub, and notices what goes wrong."""

import asyncio
import json

from typer.testing import CliRunner

from loadtest.cli import app
from tests.support.hub import serving
from zzol_relay.loadtest.tally import tally


def rooms(options: str):
    arguments = f"rooms --rooms 2 --subscribers 3 --seconds 2 --rate 10 --patience 30 --json - {options}"
    return CliRunner().invoke(app, arguments.split(), catch_exceptions=False)


def test_tally():
    # 1 and 6 were not acknowledged, so they may be late or missing.
    counts = tally([0, 2, 3, 4, 5, 7], [0, 2, 1, 4, 3, 3, 0, 7])
    assert dict(counts) == {"expected": 6, "lost": 1, "duplicated": 2, "inverted": 1}


def test_its_own_hub_is_exact_while_clients_come_and_go():
    done = rooms("--drops 600 --publishers 2 --processes 2 --protobuf")
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    assert result["expected"] == 3 * result["published"]
    assert result["recovered"] > 0
    assert 0 < result["p50_ms"] <= result["max_ms"]


async def test_a_faulty_target_fails(make_relay, sqlite_engine):
    relay = make_relay(sqlite_engine, worker=False, redis_timeout=10)

    async def publish(member, data):
        for _ in range(2 if data["number"] == 0 else 1):
            await relay.publish(member.channel, "t", data)

    async with serving(relay, publish=publish) as served:
        done = await asyncio.to_thread(rooms, f"--target {served.url} --secret {'k' * 32}")
        assert (done.exit_code, json.loads(done.stdout)["duplicated"]) == (1, 6)
        done = await asyncio.to_thread(rooms, f"--target {served.url} --patience 1")
        assert done.exit_code == 2
        assert "--secret" in done.stderr
