"""The official clients get every event once and in order, or learn that they could not be recovered."""

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.hub.sdk.clients import MAX_WAIT, Clients

pytestmark = pytest.mark.browsers

CHANNELS = ("room:A", "room:B", "chat:A")
CHAT = "zzol:{chat:0}"


@pytest.fixture
def add(redis_client):
    """``add("chat:A", [1, 2])`` writes straight into the stream, like a direct event."""

    def add(channel, values, entry_id="*"):
        with redis_client.pipeline() as pipeline:
            for value in values:
                pipeline.xadd(CHAT, {"type": "t", "subject": channel, "data": value}, entry_id)
            pipeline.execute()

    return add


def everything(client):
    return [(client.recovered(channel), client.data(channel)) for channel in CHANNELS]


@pytest.mark.regular
@pytest.mark.timeout(300)
def test_random_cuts_a_killed_instance_and_a_drained_one(clients, start, proxy, record, add):
    first = start()
    clients.connect(proxy.port, *CHANNELS)
    done, sent = threading.Event(), list[int]()

    def produce():
        while not done.wait(0.03):
            record("room:A", len(sent))
            record("room:B", len(sent))
            add("chat:A", [len(sent)])
            sent.append(len(sent))

    def catch_up():
        wanted = len(sent) + 2
        clients.wait(lambda client: all(wanted in client.data(channel) for channel in CHANNELS))

    with ThreadPoolExecutor() as threads:
        producer = threads.submit(produce)
        try:
            second = start()
            for _ in range(3):
                proxy.cut(reset=random.random() < 0.5)
                # These hit single clients: in a handshake, a recovery or a publication.
                for _ in range(10):
                    proxy.cut_after(server_bytes=random.randrange(3000))
                    time.sleep(random.uniform(0, 0.1))
                catch_up()
            first.kill()
            catch_up()
            proxy.heal()
            start()
            catch_up()
            second.kill(signal.SIGTERM)
            assert second.wait(MAX_WAIT) == 0
            catch_up()
        finally:
            done.set()
        producer.result()
    clients.wait(lambda client: [client.data(channel) for channel in CHANNELS], [sent] * 3)
    clients.wait(lambda client: [set(client.recovered(channel)[1:]) for channel in CHANNELS], [{True}] * 3)


def test_redis_restarts_with_its_data_and_is_then_emptied(clients, start, port, record, redis_server, redis_client):
    start()
    clients.connect(port, *CHANNELS)

    def check(recovered, data):
        clients.wait(everything, [(recovered, data[:-1])] * 3)
        for channel in CHANNELS:
            record(channel, data[-1])
        clients.wait(everything, [(recovered, data)] * 3)

    check([False], [1])
    redis_server.restart()
    # Nothing proves that it has kept its newest direct events.
    check([False, False], [1, 2])
    redis_client.connection_pool.disconnect()
    redis_client.flushall()
    check([False, False, False], [1, 2, 3])
    clients.wait(lambda client: len(client.seen("connected")), 1)


def test_silent_redis_is_a_temporary_error(clients, start, port, record, redis_proxy, proxied_url):
    start(redis_url=proxied_url, redis_timeout=2)
    clients.connect(port, "room:A", "room:B")
    redis_proxy.stall()
    end = time.monotonic() + 3
    record("room:A", 1)
    clients.check("subscribe", "chat:A")
    clients.check("publish", "room:B", 1, gives={"error": 100})
    clients.wait(lambda client: set(client.seen("error", "chat:A")), {100})
    time.sleep(max(0, end - time.monotonic()))
    redis_proxy.resume()
    clients.wait(lambda client: client.recovered("chat:A"), [False])
    record("room:A", 2)
    record("chat:A", 1)
    clients.wait(lambda client: everything(client)[::2], [([False], [1, 2]), ([False], [1])])


def test_a_drain_that_arrives_together_with_many_messages(clients, start, port, proxy, add):
    server = start(presence=False)
    witness = Clients(clients[:1])
    witness.connect(port, "chat:A")
    Clients(clients[1:]).connect(proxy.port, "chat:A")
    proxy.stall("server")
    # One by one, so that each event has a frame of its own.
    for number in range(40):
        add("chat:A", [number])
        witness.wait(lambda client: len(client.data("chat:A")), number + 1)
    server.kill(signal.SIGTERM)
    server.wait_for_line("closed shutdown", MAX_WAIT)
    proxy.resume()
    assert server.wait(MAX_WAIT) == 0
    start(presence=False)
    clients.wait(lambda client: everything(client)[2], ([False, True], [*range(40)]))


def test_a_quiet_room_is_recovered_after_its_last_entry_was_trimmed(clients, start, port, add, redis_client):
    server = start()
    clients.connect(port, "chat:quiet", "chat:unlucky", "chat:busy")
    add("chat:quiet", [1])
    add("chat:busy", range(20))
    clients.wait(lambda client: len(client.data("chat:busy")), 20)
    redis_client.xtrim(CHAT, 5, approximate=False)
    server.kill(signal.SIGTERM)
    assert server.wait(MAX_WAIT) == 0
    add("chat:quiet", [2])
    server = start()
    clients.wait(lambda client: (client.recovered("chat:quiet"), client.data("chat:quiet")), ([False, True], [1, 2]))
    clients.wait(lambda client: client.recovered("chat:unlucky"), [False, True])

    # But a room only looks quiet if its entry was trimmed before any hub saw it.
    clients.check("pause")
    server.kill()
    add("chat:unlucky", [1])
    add("chat:busy", range(20))
    redis_client.xtrim(CHAT, 5, approximate=False)
    start()
    clients.check("resume")
    clients.wait(lambda client: client.recovered("chat:unlucky"), [False, True, False])


def test_more_missed_than_the_limit_gives_no_partial_set(clients, start, port, add):
    start(replay_entries=10, history_entries=50)
    clients.connect(port, "chat:A", "chat:end")

    def miss(values):
        clients.check("toggle", "chat:A", 1)
        # The clients do not wait for the hub to unsubscribe them. This refusal shows that it has.
        clients.check("presence", "chat:A", gives={"error": 103})
        add("chat:A", values)
        add("chat:end", [len(values)])
        clients.wait(lambda client: len(values) in client.data("chat:end"))
        clients.check("toggle", "chat:A", 2)

    miss(range(30))
    clients.wait(lambda client: everything(client)[2], ([False, True], [*range(30)]))
    miss(range(100, 300))
    clients.wait(lambda client: client.recovered("chat:A"), [False, True, False])
    add("chat:A", [30])
    clients.wait(lambda client: client.data("chat:A"), [*range(31)])


def test_more_than_4096_entries_in_one_millisecond(clients, start, port, add):
    start()
    clients.connect(port, "chat:A")
    millisecond = int(time.time() * 1000) + 600_000
    add("chat:other", range(4090), f"{millisecond}-*")
    add("chat:A", range(10), f"{millisecond}-*")
    clients.wait(lambda client: client.data("chat:A"), [*range(10)])
    # No offset names the last of them, so the hub must not guess what a client has missed.
    clients.check("pause")
    clients.check("resume")
    clients.wait(lambda client: client.recovered("chat:A"), [False, False])
    add("chat:A", [10], f"{millisecond + 1}-*")
    clients.wait(lambda client: client.data("chat:A"), [*range(11)])
    clients.check("pause")
    add("chat:A", [11])
    clients.check("resume")
    clients.wait(lambda client: everything(client)[2], ([False, False, True], [*range(12)]))


def test_clients_without_a_pong_are_closed_and_come_back(clients, start, proxy, add):
    server = start(ping_interval=1, ping_timeout=2)
    clients.connect(proxy.port, "chat:A")
    proxy.stall("client")
    server.wait_for_line("closed no_pong", MAX_WAIT, count=len(clients))
    add("chat:A", [1, 2])
    proxy.resume()
    clients.wait(lambda client: (set(client.recovered("chat:A")[1:]), client.data("chat:A")), ({True}, [1, 2]))


def test_clients_leave_a_server_that_falls_silent(clients, start, port, add):
    server = start(ping_interval=1)
    clients.connect(port, "chat:A", ping_timeout=2)
    server.kill(signal.SIGSTOP)
    add("chat:A", [1, 2])
    no_ping = 2
    clients.wait(lambda client: no_ping in client.seen("connecting") + client.seen("disconnected"))
    server.kill(signal.SIGCONT)
    clients.wait(lambda client: (set(client.recovered("chat:A")[1:]), client.data("chat:A")), ({True}, [1, 2]))


def test_bursts_that_arrive_together_keep_their_order(clients, start, proxy, port, add):
    start()
    witness = Clients(clients[:1])
    witness.connect(port, "chat:A")
    Clients(clients[1:]).connect(proxy.port, "chat:A")
    proxy.stall()
    for end in (20, 40, 60):
        add("chat:A", range(end - 20, end))
        witness.wait(lambda client: len(client.data("chat:A")), end)
    proxy.resume()
    clients.wait(lambda client: client.data("chat:A"), [*range(60)])


def test_many_large_recoveries_do_not_make_a_client_too_slow(clients, start, proxy, add):
    start(max_buffered=100_000, presence=False)
    channels, text = [f"chat:{number}" for number in range(30)], "x" * 40_000
    clients.connect(proxy.port, *channels)
    clients.check("pause")
    for channel in channels:
        add(channel, [f'"{text}"'])
    clients.check("resume")
    clients.wait(lambda client: all(client.data(channel) == [text] for channel in channels))
    clients.wait(lambda client: len(client.seen("connected")), 2)


def test_get_state_may_name_offset_0_after_the_shard_was_trimmed(clients, start, proxy, redis_client):
    start()
    for number in range(3):
        redis_client.xadd(CHAT, {"type": "t", "subject": "chat:old", "data": number}, maxlen=2, approximate=False)
    clients.connect(proxy.port)
    able = clients.without("node-oldest", "chromium-oldest", "python-oldest")
    for channel in ("chat:old", "chat:new"):
        able.do("subscribe", channel, "", "", None, {"offset": 0, "epoch": ""}, "getState")
        able.wait(lambda client, channel=channel: client.recovered(channel), [False])
    able.do("pause")
    for channel in ("chat:old", "chat:new"):
        redis_client.xadd(CHAT, {"type": "t", "subject": channel, "data": 3})
    able.do("resume")
    able.wait(lambda client: (client.data("chat:old"), client.data("chat:new")), ([1, 2, 3], [3]))
    able.wait(lambda client: len(client.seen("state", "chat:old")), 1)
