"""The same events, handlers and failures have the same results in release 1.11 and in this version.

Only what the manual promises is compared. So there is no order between channels, and no count of a handler's calls.
"""

from __future__ import annotations

import dataclasses
import json
import random
import re
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, inspect, text

from tests.support.consumers import KEY, ORDERS, add_entry, entry_ids, group_info, order, pending, record
from tests.support.outbox import column, execute
from tests.support.processes import ROOT, Child
from tests.support.releases import RELEASE_1_11, check_out
from tests.support.waiting import wait_until
from zzol_relay import Relay

pytestmark = [
    pytest.mark.upgrades,
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("relay_tables"),
]

PEER = Path(__file__).with_name("consumer_peer.py")
CHANNELS = 48
MAX_WAIT = 120
FOR_EVER = 99

PLAIN: dict[str, Any] = {}
HARMLESS: list[dict[str, Any]] = [
    {"records": True},
    {"type": "order.seen"},
    {"ending": "rejects"},
    {"ending": "rejects", "records": True},
    {"ending": "waits"},
    {"failures": 1, "records": True},
    {"failures": 2},
    {"ending": "fails in the flush", "failures": 1},
]
DEADLY: list[dict[str, Any]] = [{"failures": FOR_EVER}, {"ending": "fails in the flush", "failures": FOR_EVER}]

QUERIES = {
    "rows": "SELECT channel, number, seen FROM played ORDER BY id",
    "recorded": "SELECT channel, sequence, payload FROM zzol_outbox_event WHERE channel LIKE 'mail:%' ORDER BY id",
    "inbox": "SELECT channel, HEX(event_id), sequence, outcome, reason FROM zzol_inbox_event ORDER BY event_id",
    "checkpoints": "SELECT channel, last_sequence FROM zzol_inbox_checkpoint"
    " WHERE channel LIKE 'orders:%' AND last_sequence > 0",
    "dead letters": "SELECT channel, HEX(event_id), sequence, status, deliveries, replays, last_error"
    " FROM zzol_inbox_dead_letter ORDER BY event_id, id",
    "attempts": "SELECT channel, HEX(event_id), attempts, last_error FROM zzol_relay_failure"
    " WHERE consumer = 'billing' ORDER BY event_id",
}


@dataclasses.dataclass(frozen=True)
class Scenario:
    seed: int
    kind: str
    on_gap: str
    on_dead_letter: str
    gap_wait: float = 3600
    """Either every missing event comes and the wait never ends, or none comes. So the speed decides nothing."""


@dataclasses.dataclass(frozen=True)
class Step:
    """One entry. ``way`` is recorded, written (straight to Redis), invalid, or again (a copy of the same number)."""

    channel: str
    number: int
    way: str
    sequence: int | None = None
    type: str = "order.paid"
    ending: str = "returns"
    failures: int = 0
    records: bool = False
    is_blocked: bool = False


class Script:
    """Makes the steps of a scenario. Each special handler comes in turn, so that no seed leaves one out."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._dice = random.Random(scenario.seed)
        self._numbers = iter(range(1, 10_000))
        self._handlers = self._in_turn(HARMLESS + (DEADLY if scenario.on_dead_letter == "skip" else []))

    def steps(self) -> list[Step]:
        """The channels are mixed, and each keeps its order."""
        channels = [self._channel(place) for place in range(CHANNELS)]
        turns = [steps for steps in channels for _ in steps]
        self._dice.shuffle(turns)
        return [steps.pop(0) for steps in turns]

    def _in_turn(self, special: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        while True:
            handlers = special + [PLAIN] * 3 * len(special)
            yield from self._dice.sample(handlers, len(handlers))

    def _channel(self, place: int) -> list[Step]:
        source = ("recorded", "direct", "numbered")[place % 3]
        way = "recorded" if source == "recorded" else "written"
        steps: list[Step] = []

        def add(sequence: int | None, handler: dict[str, Any], way: str = way) -> None:
            steps.append(
                Step(f"c{place}", next(self._numbers), way, None if source == "direct" else sequence, **handler)
            )

        if place % 4 == 0:
            add(1, next(self._handlers))
            return steps
        sequences = self._disordered(place) if source == "numbered" else range(1, self._dice.randint(3, 6))
        for sequence in sequences:
            add(sequence, handler := next(self._handlers))
            # While events wait for a gap, the manual does not say which of two copies is tried first.
            may_repeat = handler is PLAIN or self._scenario.on_gap == "apply"
            if may_repeat and self._dice.random() < 0.15:
                steps.append(dataclasses.replace(steps[-1], way="again"))
        last = max(each for each in sequences if each is not None)
        # An invalid entry has no sequence, so it has no place among events that wait for a gap.
        if place % 7 == 1 and (source != "numbered" or self._scenario.on_gap == "apply"):
            add(None, PLAIN, "invalid")
            if self._scenario.on_dead_letter == "skip":
                add(last + 1, PLAIN)
        elif place % 5 == 1 and source != "direct" and self._scenario.on_dead_letter == "block":
            add(last + 1, DEADLY[place % 2])
            add(last + 2, {"is_blocked": True})
            add(last + 3, {"is_blocked": True})
        return steps

    def _disordered(self, place: int) -> list[int | None]:
        """Sequences with stale ones and with gaps. None is a direct event between them."""
        choices: list[list[int | None]]
        if self._scenario.on_gap == "apply":
            choices = [[1, 2, 4, 3, 5], [3, 4, None, 4, 7], [1, None, 2, 1, 5]]
        elif self._scenario.gap_wait < MAX_WAIT:
            choices = [[1, 2, 1, 4, 5], [3, 4, 6], [1, 1, 2, 5]]
        else:
            choices = [[1, 2, 1, 4, 3], [2, 1, 3], [1, 4, 3, 2, 5]]
        return choices[place // 3 % 3]


class Sender:
    def __init__(self, relay: Relay, engine: Engine, client: Any) -> None:
        self.blocked: set[str] = set()
        self._relay = relay
        self._engine = engine
        self._client = client
        self._entries: dict[int, dict[str, str]] = {}

    def send(self, step: Step) -> None:
        data = {name: getattr(step, name) for name in ("number", "ending", "failures", "records")}
        event_id = uuid.UUID(int=step.number)
        if step.way == "again":
            self._client.xadd(KEY, self._entries[step.number])
        elif step.way == "invalid":
            add_entry(self._client, step.channel, 0, id="no id")
        elif step.way == "recorded":
            length = self._client.xlen(KEY)
            record(self._relay, self._engine, [order(step.channel, data, step.type, event_id=event_id)])
            wait_until(lambda: self._client.xlen(KEY) > length, MAX_WAIT)
        else:
            payload = json.dumps(data).encode()
            add_entry(self._client, step.channel, payload, sequence=step.sequence, id=str(event_id), type=step.type)
        ((entry_id, self._entries[step.number]),) = self._client.xrevrange(KEY, count=1)
        if step.is_blocked:
            self.blocked.add(entry_id)

    def send_all_again(self, steps: list[Step]) -> None:
        """At the same moment, so that many channels have duplicates which only the inbox can recognise."""
        # The dead letter of an invalid entry cannot be replayed, so it may still block its channel.
        left_out = {step.channel for step in steps if step.way == "invalid"}
        pipeline = self._client.pipeline()
        for step in steps:
            if step.channel not in left_out:
                pipeline.xadd(KEY, self._entries[step.number])
        pipeline.execute()


def tables_by_channel(engine: Engine) -> dict[str, Any]:
    """Errors may name an entry, whose id is a time."""
    found: dict[str, Any] = {}
    with engine.connect() as connection:
        for name, query in QUERIES.items():
            found[name] = defaultdict(list)
            for channel, *values in connection.execute(text(query)):
                found[name][channel].append(re.sub(r"\d{13}-\d+", "ENTRY", repr(values)))
    return found


@pytest.fixture
def play(
    engine: Engine, make_relay: Any, redis_server: Any, redis_client: Any, run_child: Callable[..., Child]
) -> Callable[[Path, Scenario], dict[str, Any]]:
    """Plays a scenario with the code in a directory, from an empty database and an empty Redis."""
    columns = "channel VARCHAR(32), number INT NOT NULL, seen VARCHAR(99), transaction_id CHAR(32)"
    execute(engine, f"CREATE TABLE played (id INT PRIMARY KEY AUTO_INCREMENT, {columns})")

    def forget_all() -> None:
        for table in set(inspect(engine).get_table_names()) - {"zzol_alembic_version"}:
            execute(engine, f"DELETE FROM {table}")
        redis_client.flushdb()

    def has_finished_all_but(blocked: set[str]) -> bool:
        group = group_info(redis_client)
        has_read_all = group is not None and group["last-delivered-id"] == entry_ids(redis_client)[-1]
        return has_read_all and {each["message_id"] for each in pending(redis_client)} <= blocked

    def play(code: Path, scenario: Scenario) -> dict[str, Any]:
        forget_all()
        steps = Script(scenario).steps()
        backlog = len(steps) * 2 // 3
        producer = make_relay(engine, [ORDERS], worker=False)
        sender = Sender(producer, engine, redis_client)
        for step in steps[:backlog]:
            sender.send(step)
        url = engine.url.render_as_string(hide_password=False)
        options = json.dumps(dataclasses.asdict(scenario))
        peer = run_child(PEER, url, redis_server.url, options, PYTHONPATH=str(code))
        assert str(code) in peer.wait_for_line("ready", MAX_WAIT)
        for step in steps[backlog:]:
            sender.send(step)
        wait_until(lambda: has_finished_all_but(sender.blocked), MAX_WAIT)
        results = {f"{name} before the replay": rows for name, rows in tables_by_channel(engine).items()}

        replay = "UPDATE zzol_inbox_dead_letter SET status = 'PENDING', replays = 1 WHERE event_id IS NOT NULL"
        execute(engine, replay)
        wait_until(lambda: "PENDING" not in column(engine, "SELECT status FROM zzol_inbox_dead_letter"), MAX_WAIT)
        wait_until(lambda: has_finished_all_but(set()), MAX_WAIT)
        sender.send_all_again(steps)
        wait_until(lambda: has_finished_all_but(set()), MAX_WAIT)
        peer.send("stop")
        counters = json.loads(peer.wait_for_line("counters", MAX_WAIT).removeprefix("counters"))
        peer.close()
        producer.stop()
        return results | tables_by_channel(engine) | {"counters": counters}

    return play


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    code = tmp_path_factory.mktemp("release")
    check_out(RELEASE_1_11, code)
    return code


@pytest.mark.parametrize(
    ("_database_kind", "scenario"),
    [
        pytest.param("mariadb", Scenario(1, "def", "apply", "skip"), id="apply-skip"),
        pytest.param("mariadb", Scenario(2, "async", "wait", "skip", gap_wait=0.2), id="wait-skip"),
        pytest.param("mariadb", Scenario(3, "def", "wait", "block"), id="wait-block"),
        pytest.param("mysql", Scenario(4, "async", "apply", "block"), id="apply-block"),
    ],
    indirect=["_database_kind"],
)
def test_a_consumer_has_the_results_of_release_1_11(
    scenario: Scenario, play: Any, released: Path, engine: Engine
) -> None:
    expected = play(released, scenario)
    happened = {"applied", "duplicates", "stale", "rejected", "unknown", "failed attempt 2", "dead letters"}
    assert expected["counters"].keys() >= happened
    assert all(expected.values())

    found = play(ROOT, scenario)
    for name in expected:
        assert found[name] == expected[name], name
    channels_of_transactions = column(engine, "SELECT COUNT(DISTINCT channel) FROM played GROUP BY transaction_id")
    assert max(channels_of_transactions) > 1
