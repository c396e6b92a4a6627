"""A big room is written in turns. These tests need no server: they count the iterations of the event loop."""

import asyncio
import json
import random
from types import SimpleNamespace

from zzol_relay.base.background.tasks import start_task
from zzol_relay.hub import Client, Limits, Member
from zzol_relay.hub.control.last_events import send_last_events
from zzol_relay.hub.rooms.publication import publication_of
from zzol_relay.hub.rooms.stream_room import StreamRoom
from zzol_relay.hub.scheduler import HubScheduler
from zzol_relay.hub.wire.protocol import JSON

CROWD = 500


class Recorder:
    buffered, closed = 0, False

    def __init__(self):
        self.messages = []

    def write(self, frames):
        self.messages += frames.messages


class Stage:
    """Rooms and clients that share their turns, as in a hub."""

    def __init__(self, **limits):
        self.scheduler = HubScheduler()
        self.limits = Limits(**limits)

    def clients(self, count):
        return [Client(str(number), Recorder(), JSON, self.limits, self.scheduler) for number in range(count)]

    def room(self, name, clients):
        room = StreamRoom(
            f"room:{name}", SimpleNamespace(scheduler=self.scheduler), None, SimpleNamespace(limits=self.limits)
        )
        for client in clients:
            room.add(Member(client, room.channel, None, None, False, lambda member: None))
        return room

    @property
    def steps(self):
        return sum(map(len, self.scheduler._queues.values()))

    async def finish(self):
        for _ in range(1000):
            await asyncio.sleep(0)
        assert not self.steps


def send(room, data):
    room.publish([publication_of(data, False)])


def data_of(client):
    return [json.loads(each)["push"]["pub"]["data"] for each in client.connection.messages]


async def test_a_small_room_does_not_wait_for_a_big_one():
    stage = Stage()
    crowd, players = stage.clients(CROWD), stage.clients(4)
    big, small = stage.room("big", crowd), stage.room("small", players)
    send(big, 1)
    await asyncio.sleep(0)
    send(small, 2)
    await asyncio.sleep(0)
    assert [data_of(each) for each in players] == [[2]] * 4
    assert sum(bool(data_of(each)) for each in crowd) < CROWD / 4
    await stage.finish()
    assert [data_of(each) for each in crowd] == [[1]] * CROWD
    assert big.queued_bytes == 0


async def test_each_client_gets_the_events_of_all_its_rooms_in_their_order():
    rng = random.Random(1)
    stage = Stage()
    everybody = stage.clients(CROWD)
    audiences = [rng.sample(everybody, size) for size in (400, 300, 201, 200, 5)]
    rooms = [(stage.room(str(number), each), each) for number, each in enumerate(audiences)]
    expected = {client: [] for client in everybody}
    for number in range(100):
        room, audience = rng.choice(rooms)
        send(room, number)
        for client in audience:
            expected[client].append(number)
        for _ in range(rng.choice([0, 0, 1, 5, 20])):
            await asyncio.sleep(0)
    await stage.finish()
    assert {client: data_of(client) for client in everybody} == expected
    assert [room.queued_bytes for room, _ in rooms] == [0] * len(rooms)


async def test_steps_do_not_pile_up_if_the_members_also_get_other_messages():
    stage = Stage()
    crowd = stage.clients(CROWD)
    big = stage.room("big", crowd)
    for number in range(20):
        send(big, number)
        for client in crowd:
            client.reply({})
        await asyncio.sleep(0)
        assert stage.steps <= CROWD + 1


async def test_a_flood_of_events_needs_bounded_memory():
    stage = Stage(max_buffered=20_000)
    crowd = stage.clients(201)
    big = stage.room("big", crowd)
    for turn in range(10):
        for number in range(50):
            send(big, 50 * turn + number)
        await asyncio.sleep(0)
        assert stage.steps <= len(crowd) + 1
        assert max(client._queued_bytes for client in crowd) < 20_000
    await stage.finish()
    assert data_of(crowd[-1]) == list(range(500))


async def test_the_answer_to_an_input_does_not_wait_for_the_turn_in_a_big_room():
    stage = Stage()
    crowd = stage.clients(CROWD)
    send(stage.room("big", crowd), 1)
    crowd[-1].acknowledge({"id": 1, "publish": {}})
    stage.scheduler._run_delayed()
    assert [next(iter(json.loads(each))) for each in crowd[-1].connection.messages] == ["push", "id"]


async def test_a_client_that_is_removed_from_a_busy_room_waits_for_no_later_event():
    stage = Stage()
    crowd = stage.clients(CROWD)
    big = stage.room("big", crowd)

    async def keep_sending():
        for number in range(1, 100):
            send(big, number)
            await asyncio.sleep(0)

    send(big, 0)
    sending = start_task(keep_sending())
    await send_last_events(None, crowd[-1], [], timeout=60)
    sending.cancel()
    assert data_of(crowd[-1]) == [0]
