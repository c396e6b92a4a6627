"""``/connection/events``: what a page without a library gets. ``test_event_source_in_browser`` has browsers."""

import asyncio
import json
import socket
import time

import pytest
from sqlalchemy.orm import Session

from tests.support import event_source
from tests.support.hub import ELSEWHERE, TOKENS, add
from tests.support.site import Site
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay import Event, Stream
from zzol_relay.hub import Backend, Forward, RefusedError, Rules, Snapshot

SUBSCRIBED = "zzol:subscribed"
RELOAD = "zzol:reload"
ON_BOTH = pytest.mark.parametrize("adapter", ["listener", "asgi"])


@pytest.fixture
async def listen(serve):
    async with event_source.listeners() as listen:

        async def as_ann(served, *channels, **options):
            options.setdefault("token", TOKENS.issue("ann", allow=["room"]))
            return await listen(f"http://127.0.0.1:{served.port}", *channels or ["room:A"], **options)

        yield as_ann


@ON_BOTH
async def test_a_page_goes_on_at_another_server_from_any_of_its_events(serve_http, listen, redis_client, adapter):
    first = await serve_http(adapter)
    second = await serve_http(adapter)
    channels = ("room:A", f"room:{ELSEWHERE}")
    page = await listen(first, *channels)
    assert page.response.content_type == "text/event-stream"
    # The head has come, so nothing is missed from here on.
    add(redis_client, "A", 1, 2)
    events = await page.take(4)
    add(redis_client, ELSEWHERE, 3, 4)
    events += await page.take(2)
    assert [each.name for each in events] == [SUBSCRIBED] * 2 + ["message"] * 4
    assert [each.data for each in events[2:]] == ["1", "2", "3", "4"]

    for seen, event in enumerate(events[1:]):
        again = await listen(second, *channels, id=event.id)
        later = await again.take(2 + 4 - seen)
        assert sorted(each.data for each in later if each.name != SUBSCRIBED) == ["1", "2", "3", "4"][seen:]
        assert await again.leave() == later[-1].id
    await until(lambda: len(second.hub) == 0)


@pytest.mark.extended
@ON_BOTH
async def test_the_long_ids_of_many_channels_do_not_make_a_page_too_slow(serve_http, listen, redis_client, adapter):
    served = await serve_http(adapter)
    keys = [f"c{number}" for number in range(32)]
    channels = [f"room:{key}" for key in keys]
    for key in keys:
        add(redis_client, key, "old")
    page = await listen(served, *channels)
    await page.take(32)
    last_id = await page.leave()
    # These take 0.5 MB for a WebSocket, and 5 MB with their ids.
    for key in keys:
        add(redis_client, key, *[f"{key} %{number}" for number in range(150)])
    await served.hub.history("room:c0")

    page = await listen(served, *channels, id=last_id)
    events = await page.take(2000)
    # The rest must not get lost, and the final event must not overtake it.
    await until(lambda: all(served.hub.members(each) for each in channels))
    await served.hub.disconnect("ann")
    events += await page.take(32 * 151 - 2000)
    assert [name for name, _ in await page.ended()] == ["zzol:refused"]
    assert page.parser.last_event_id == events[-1].id + "!"
    for key in keys:
        of_channel = [each.data for each in events if each.data.startswith(f'"{key} ')]
        assert of_channel == [f'"{key} %{number}"' for number in range(150)]


@pytest.mark.extended
@pytest.mark.parametrize(("adapter", "size"), [("listener", 100_000), ("asgi", 10_000)])
@pytest.mark.parametrize("growing", ["markup", "lines", "breaks"])
async def test_data_that_grows_when_it_is_escaped_does_not_make_a_page_too_slow(
    serve_http, listen, redis_client, adapter, size, growing
):
    format, data = {
        "markup": ("html", {"text": "<<<é" * (size // 5)}),
        "lines": ("html", "\n\n\n\r\n" * (size // 10)),
        "breaks": ("data", "\x85\x85%" * (size // 5)),
    }[growing]
    served = await serve_http(adapter, max_buffered=10 * size)
    page = await listen(served, format=format)
    (start,) = await page.take()
    await page.leave()
    await until(lambda: len(served.hub) == 0)
    add(redis_client, "A", json.dumps(data, ensure_ascii=False, separators=(",", ":")).encode())
    await served.hub.history("room:A")

    page = await listen(served, format=format, id=start.id)
    _, event = await page.take(2)
    if isinstance(data, str) and format == "html":
        assert event.data == data.replace("\r\n", "\n")
    else:
        assert json.loads(event.data) == data
    # These are within max_buffered, although the page reads nothing meanwhile. Their text is far beyond it.
    (client,) = served.hub.clients
    for each in [data] * 9 + [2]:
        served.hub.send("room:A", each)
        client.flush()
    assert not client.closed
    *again, last = await page.take(10)
    assert ({each.data for each in again}, last.data, last.id) == ({event.data}, "2", event.id)
    assert event.id != start.id


@pytest.mark.extended
async def test_the_id_may_be_in_the_address(serve_http, listen, redis_client):
    served = await serve_http()
    page = await listen(served)
    add(redis_client, "A", 1, 2, 3)
    start, first, second, _ = await page.take(4)
    await (await listen(served, since=start.id, lastEventId=first.id)).gets(SUBSCRIBED, 2, 3)
    await (await listen(served, lastEventId=first.id, id=second.id)).gets(SUBSCRIBED, 3)
    await (await listen(served, lastEventId="nonsense")).gets(RELOAD, SUBSCRIBED)
    assert (await listen(served, lastEventId=first.id + "!")).status == 204


@pytest.mark.extended
async def test_only_the_script_gets_pings_as_events(serve_http, listen, redis_client):
    served = await serve_http(ping_interval=0.1, ping_timeout=60)
    plain = await listen(served)
    script = await listen(served, **{"zzol-ping": "1"})
    first, subscribed, second = await script.take(3)
    assert first == ("zzol:ping", '{"max_silence":60.1}', "")
    assert (subscribed.name, second) == (SUBSCRIBED, first._replace(id=subscribed.id))
    # If the line breaks right after the first ping, the browser must still have its id.
    again = await listen(served, id=subscribed.id, **{"zzol-ping": "1"})
    assert await again.take() == [second]

    await until(lambda: b"\n:\n" in plain.text)
    add(redis_client, "A", 1)
    await plain.gets(SUBSCRIBED, 1)


@pytest.mark.extended
async def test_the_full_format_has_channel_and_type(serve_http, listen, redis_client):
    served = await serve_http(default_stream="room")
    page = await listen(served, "A", format="full")
    add(redis_client, "A", b'{"a%b":\r"100%"}', type="moved", id="e1")
    _, event = await page.take(2)
    assert (event.name, json.loads(event.data)) == (
        "message",
        {"channel": "A", "type": "moved", "id": "e1", "data": {"a%b": "100%"}},
    )


@pytest.mark.extended
@pytest.mark.parametrize("position", [{"id": "5:old"}, {"id": "nonsense"}, {"since": "5:old"}])
async def test_a_page_that_cannot_recover_is_told_and_gets_the_snapshot(serve_http, listen, redis_client, position):
    served = await serve_http(snapshot=lambda member: Snapshot({"players": 2}))
    page = await listen(served, **position)
    reload, subscribed = await page.take(2)
    assert (reload.name, json.loads(reload.data)) == (RELOAD, {"channel": "room:A"})
    assert (subscribed.name, json.loads(subscribed.data)) == (SUBSCRIBED, {"channel": "room:A", "data": {"players": 2}})
    add(redis_client, "A", 1)
    await page.gets(1)
    # A connection that breaks between the two is told again.
    await (await listen(served, id=reload.id)).gets(RELOAD, SUBSCRIBED)
    await (await listen(served, id=subscribed.id)).gets(SUBSCRIBED, 1)


@pytest.mark.extended
async def test_a_loss_in_redis_ends_the_response_and_the_page_is_told_when_it_is_back(serve_http, listen, redis_client):
    served = await serve_http()
    page = await listen(served)
    add(redis_client, "A", 1)
    await page.gets(SUBSCRIBED, 1)
    redis_client.flushall()
    assert await page.ended() == []
    await (await listen(served, id=page.parser.last_event_id)).gets(RELOAD, SUBSCRIBED)


@pytest.mark.extended
async def test_a_page_starts_from_the_position_of_an_ordinary_stream(serve_http, listen, redis_client):
    served = await serve_http()
    add(redis_client, "A", 1)
    position = await served.hub.history("room:A")
    add(redis_client, "A", 2)
    await (await listen(served, since=f"{position['offset']}:{position['epoch']}")).gets(SUBSCRIBED, 2)
    await (await listen(served, since="0")).gets(SUBSCRIBED, 1, 2)


@pytest.mark.extended
async def test_a_durable_stream_needs_no_redis_to_go_on(sqlite_engine, make_relay, serve, listen, redis_client):
    streams = [Stream(name="room", durable=True)]
    relay = make_relay(sqlite_engine, streams, start=False, mode="polling", redis_timeout=10, http_transports=True)

    def record(*data):
        with Session(sqlite_engine) as session, session.begin():
            relay.record_all(session, [Event("room:A", "t", each) for each in data])
        relay.run_once()

    async with relay:
        record(1)
        with Session(sqlite_engine) as session:
            position = relay.position(session, "room:A")
        # More than one page of the log.
        record(*range(2, 700))
        redis_client.flushall()
        served = await serve("listener", relay=relay)
        since = f"{position.offset}:{position.epoch}"
        page = await listen(served, since=since)
        await page.gets(SUBSCRIBED, *range(2, 700))
        await relay.publish("room:A", "typing", "direct")
        await page.gets("direct")
        assert await page.leave() == f"699:{position.epoch}"
        record(700)
        await (await listen(served, since=since, id=page.parser.last_event_id)).gets(SUBSCRIBED, 700)
        await served.hub.stop()


@pytest.mark.extended
@ON_BOTH
@pytest.mark.parametrize(
    ("channel", "token", "name", "code"),
    [
        ("room:A", "nonsense", "zzol:refused", 3500),
        ("room:A", TOKENS.issue("ann", lifetime=-60), "zzol:expired", 109),
        ("chat:A", TOKENS.issue("ann", allow=["room"], lifetime=86_400), "zzol:refused", 103),
    ],
    ids=["invalid", "expired", "denied"],
)
async def test_a_refused_page_is_told_why_and_then_stays_away(serve_http, listen, adapter, channel, token, name, code):
    served = await serve_http(adapter)
    page = await listen(served, channel, token=token)
    ((told, about),) = await page.ended()
    assert (page.status, told, about["code"]) == (200, name, code)
    assert (await listen(served, channel, token=token, id=page.parser.last_event_id)).status == 204
    assert "internal" not in served.refused()


@pytest.mark.extended
async def test_a_page_goes_on_with_a_new_token(serve_http, listen, redis_client):
    served = await serve_http(ping_interval=0.2, refresh_grace=0.01)
    page = await listen(served)
    await page.gets(SUBSCRIBED)
    await served.hub.refresh("ann", until=time.time() + 0.1)
    assert await page.ended() == []
    add(redis_client, "A", 1)
    again = await listen(served, id=page.parser.last_event_id, token=TOKENS.issue("ann", lifetime=-1))
    (expired,) = await again.take()
    assert expired.name == "zzol:expired"
    await (await listen(served, since=expired.id)).gets(SUBSCRIBED, 1)


@pytest.mark.extended
@ON_BOTH
async def test_a_full_or_stopping_server_and_a_temporary_error_let_the_page_come_back(serve_http, listen, adapter):
    def subscribe(member):
        if member.key == "busy":
            raise RefusedError("not now", 400, temporary=True)
        return True

    served = await serve_http(adapter, connections=1, subscribe=subscribe)
    busy = await listen(served, "room:busy", id="5:e")
    await busy.ended()
    await until(lambda: len(served.hub) == 0)
    page = await listen(served)
    (subscribed,) = await page.take()
    full = await listen(served, id="5:e")
    await served.hub.drain()
    draining = await listen(served, id="5:e")
    for each, id_ in ((busy, "5:e"), (full, "5:e"), (draining, "5:e"), (page, subscribed.id)):
        assert await each.ended() == []
        assert (each.status, each.response.content_type) == (200, "text/event-stream")
        assert (each.parser.last_event_id, b"retry: " in each.text) == (id_, True)


@pytest.mark.extended
async def test_a_kick_comes_after_the_last_events_and_is_for_good(serve_http, listen, redis_client):
    served = await serve_http()
    page = await listen(served)
    (subscribed,) = await page.take()
    add(redis_client, "A", 1)
    await served.hub.unsubscribe("room:A", "ann")
    refusal = {"channel": "room:A", "code": 2000, "reason": "server unsubscribe"}
    assert await page.ended() == [("message", 1), ("zzol:refused", refusal)]

    # The browser may have got none of this. It is refused again, but a page that was loaded since is not.
    await until(lambda: served.hub._registry.unconfirmed.of_user("ann"))
    await (await listen(served, id=subscribed.id)).gets("zzol:refused")
    page = await listen(served)
    await page.gets(SUBSCRIBED)
    (member,) = served.hub.members("room:A")
    await served.hub.unsubscribe("room:A", "ann")
    await page.ended()
    await until(lambda: f"{member.client.id} room:A" in served.hub._registry.unconfirmed.of_user("ann"))
    await (await listen(served, since=page.parser.last_event_id)).gets(SUBSCRIBED)


@pytest.mark.extended
@pytest.mark.parametrize(("code", "events"), [(4000, []), (4500, [("zzol:refused", {"code": 4500, "reason": "a\nb"})])])
async def test_the_code_of_a_disconnect_says_whether_it_comes_back(serve_http, listen, code, events):
    served = await serve_http()
    page = await listen(served)
    await page.gets(SUBSCRIBED)
    await served.hub.disconnect("ann", code=code, reason="a\nb")
    assert await page.ended() == events


@pytest.mark.extended
async def test_an_event_source_joins_only_the_channels_in_its_url(serve_http, listen, redis_client):
    served = await serve_http(rules={"chat": Rules(personal=True)})
    token = TOKENS.issue("ann", channels=["room:A", "room:B", "room"])
    page = await listen(served, "room:A", token=token)
    peer = await served.peer()
    await served.hub.subscribe("room:C", "ann")
    await peer.push()
    await page.gets(SUBSCRIBED)
    assert [list(each.members) for each in served.hub.clients if each.transport == "events"] == [["room:A"]]
    await (await listen(served, "chat:#ann", token=token)).gets(SUBSCRIBED)
    await (await listen(served, "room:D", token=token)).gets("zzol:refused")


@pytest.mark.extended
async def test_a_quiet_page_gets_comments_and_stays(serve_http, listen):
    served = await serve_http(ping_interval=0.05, ping_timeout=SHORT)
    page = await listen(served)
    (client,) = served.hub.clients
    await until(lambda: client.pongs >= 3 and page.text.endswith(b"\n\n" + b":\n" * client.pings))
    assert [each.name for each in page.events] == [SUBSCRIBED]


@pytest.mark.extended
@ON_BOTH
async def test_a_page_that_does_not_read_is_closed(serve_http, redis_client, adapter):
    served = await serve_http(adapter, tokens=None, max_buffered=100_000)
    with socket.socket() as deaf:
        deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        deaf.connect(("127.0.0.1", served.port))
        deaf.sendall(b"GET /connection/events?channel=room:A HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        await until(lambda: served.hub.members("room:A"))
        for _ in range(200):
            if served.closed():
                break
            add(redis_client, "A", "x" * 20_000)
            await asyncio.sleep(0.005)
        await until(served.closed)
    assert served.closed() == ["slow"]


@pytest.mark.extended
async def test_a_wrong_address_is_explained(serve_http, listen):
    page = await listen(await serve_http(), format="xml")
    await page.ended()
    assert (page.status, page.text) == (400, b"format must be data, full or html\n")


@pytest.mark.extended
async def test_a_backend_gets_the_cookie_of_its_own_pages_only(serve_http, listen):
    async with Site().running() as site:
        backend = Backend(secret="s" * 20, connect=site.url("connect"), cookies=["session"], timeout=20)
        served = await serve_http(backend=backend, tokens=None, command_timeout=60)
        site.answers["connect"] = {"result": {"user": "ann", "allow": ["room"]}}
        for fetch_site in ("same-origin", "cross-site"):
            headers = {"Cookie": "session=1", "Sec-Fetch-Site": fetch_site}
            await (await listen(served, token="", headers=headers)).gets(SUBSCRIBED)
        assert [each.headers.get("Cookie") for each in site.seen] == ["session=1", None]
        assert site.asked("connect")[0]["transport"] == "events"
        # A script may read the events with fetch(). This address holds no commands.
        for accept, cookie in (("*/*", "session=1"), ("image/webp,*/*", None), ("text/css,*/*", None)):
            headers = {"Cookie": "session=1", "Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}
            await (await listen(served, token="", headers=headers | {"Accept": accept})).gets(SUBSCRIBED)
            assert site.seen[-1].headers.get("Cookie") == cookie


async def test_html_escapes_what_a_client_published_but_not_the_backends_markup(serve_http, listen):
    def render(entry):
        return b'"<i>rendered</i>"' if entry.data == b'"render me"' else entry.data

    served = await serve_http(publish=Forward(), render=render)
    page = await listen(served, format="html")
    (start,) = await page.take()
    bob = await served.peer("A", user="bob")
    for text in ("<b title='a'>\"&\nb", "<" * 9000, "render me"):
        assert await bob.ask("publish", channel="room:A", data=text) == {}
    await served.relay.publish("room:A", "said", "<li>ours</li>")
    shown = ["&lt;b title=&#x27;a&#x27;&gt;&quot;&amp;\nb", "&lt;" * 9000, "<i>rendered</i>", "<li>ours</li>"]
    assert [each.data for each in await page.take(4)] == shown
    recovering = await listen(served, format="html", id=start.id)
    assert [each.data for each in await recovering.take(5)][1:] == shown
