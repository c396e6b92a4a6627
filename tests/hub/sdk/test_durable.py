"""The official clients on a durable stream."""

import pytest

from tests.support.outbox import column, execute

pytestmark = pytest.mark.browsers


def test_cuts_an_emptied_redis_and_direct_events_do_not_disturb_the_position(
    clients, start, proxy, record, redis_client
):
    start(durable=True, max_buffered=20_000, history=1000)
    clients.connect(proxy.port, "room:A")
    record("room:A", 1, 2)
    clients.wait(lambda client: client.data("room:A"), [1, 2])
    clients.do("pause")
    record("room:A", *range(3, 301))
    redis_client.flushall()

    # After the reply, and before the last of the pages that follow it.
    proxy.cut_after(server_bytes=15_000)
    clients.do("resume")
    record("room:A", 301)
    everything = list(range(1, 302))
    clients.wait(lambda client: client.data("room:A"), everything)
    assert proxy.cuts
    proxy.heal()
    for client in clients:
        assert [each["offset"] for each in client.seen("publication", "room:A")] == everything
        assert all(client.recovered("room:A")[1:])

    # This one forgets its position at a publication without an offset.
    clients = clients.without("node-oldest-protobuf")
    clients.without("chromium", "python", "node-oldest", "node-newest-protobuf").do("publish", "room:A", "direct")
    clients.wait(lambda client: client.data("room:A")[300:], [301, "direct"])
    clients.do("pause")
    record("room:A", 302)
    clients.do("resume")
    clients.wait(lambda client: client.data("room:A")[300:], [301, "direct", 302])
    for found in clients.do("history", "room:A", 2, False, 1):
        assert [(each["offset"], each["data"]) for each in found] == [(2, 2), (3, 3)]


def test_clients_join_at_a_position_of_the_backend(clients, start, proxy, record, engine):
    start(durable=True)
    (epoch,) = column(engine, "SELECT durable_epoch FROM zzol_relay_stream WHERE name = 'room'")
    clients.connect(proxy.port)
    for how, able in (
        ("since", clients.without("python")),
        ("getState", clients.without("node-oldest", "chromium-oldest", "python-oldest")),
    ):
        positions = [(0, ""), (0, epoch), (2, epoch), (2, ""), (0, "")]
        *old, new = channels = [f"room:{how}{number}" for number in range(len(positions))]
        for channel in old:
            record(channel, 1, 2, 3)
        execute(engine, "DELETE FROM zzol_outbox_event WHERE channel = :channel AND sequence <= 2", channel=old[2])

        for channel, (offset, known) in zip(channels, positions, strict=True):
            able.do("subscribe", channel, "", "", None, {"offset": offset, "epoch": known}, how)
        able.wait(lambda client, new=new: client.recovered(new), [True])
        record(new, 1, 2, 3)
        for channel, (offset, _) in zip(channels, positions, strict=True):
            able.wait(lambda client, channel=channel: client.data(channel), [1, 2, 3][offset:])
            for client in able:
                assert client.recovered(channel) == [True]
                assert len(client.seen("state", channel)) == (how == "getState")
