"""Webhooks with backends as people have them: behind nginx, in Django, with a firewall, slow or hanging."""

import collections
import email.utils
import itertools
import json
import socket
import threading
import time
from contextlib import ExitStack, closing

import pytest

from tests.support.backend import SECRET, Backend
from tests.support.consumers import FAST, ORDERS, add_entry, add_numbers, group_is_done, inbox, order
from tests.support.databases import ON_ONE_DATABASE
from tests.support.requirements import require_module, skip_or_fail
from tests.support.waiting import wait_until
from zzol_relay import Event
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess, find_program
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

NEVER = {"retry_delay": 600, "retry_delay_max": 600}
NGINX = """
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
    upstream replicas {{ {servers} }}
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://replicas; }} }}
}}
"""
DJANGO = """
import json, os
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

def events(request):
    with open(os.environ["EVENTS"], "a") as file:
        print(json.dumps([event["data"] for event in json.loads(request.body)["events"]]), file=file)
    return JsonResponse({}, status=204)

urlpatterns = [path("events", events)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=["django.middleware.common.CommonMiddleware"])
wsgi, asgi = get_wsgi_application(), get_asgi_application()
"""
SERVERS = {
    "pyuwsgi": ("import pyuwsgi; pyuwsgi.run()", "--http-socket 127.0.0.1:{port} --need-app --module site_:wsgi"),
    "uvicorn": ("from uvicorn import main; main()", "--port {port} site_:asgi"),
}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def serve(stack):
    return lambda answer=lambda events: 200: stack.enter_context(closing(Backend(answer).start()))


@pytest.fixture
def nginx(stack, tmp_path):
    """Starts nginx, which takes turns between these backends. Returns its URL."""
    program = find_program("nginx")
    if program is None:
        skip_or_fail("nginx is missing (loadtest/harness/prepare.sh)")

    def start(*replicas):
        port = free_port()
        servers = " ".join(f"server {each.url.split('/')[2]};" for each in replicas)
        (tmp_path / "nginx.conf").write_text(NGINX.format(servers=servers, port=port))
        alone = "daemon off; master_process off; pid nginx.pid;"
        stack.callback(
            ChildProcess([program, "-p", str(tmp_path), "-e", "stderr", "-g", alone, "-c", "nginx.conf"]).end
        )
        wait_until(lambda: listens(port), 30)
        return f"http://127.0.0.1:{port}/events"

    return start


@pytest.fixture
def start(engine, make_relay, start_consumer):
    """Starts a relay with the webhook ``billing``. ``start_consumer`` shortens the pauses."""

    def start(url, timeout=60, **settings):
        short = {"reconnect_delay": 0.01, "reconnect_delay_max": 0.02}
        relay = make_relay(engine, [ORDERS], start=False, webhook_secret=SECRET, **(FAST | short | settings))
        relay.webhook("billing", stream="orders", url=url, timeout=timeout)
        return relay.start()

    return start


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def refusing(status, seconds=0):
    def answer(events):
        time.sleep(seconds)
        return status if any(event["data"] == "bad" for event in events) else 200

    return answer


def tap(data, user="ann"):
    return Event("orders:A", "client", data, sender=ClientInfo(f"client-{user}", user))


def accepted(*backends):
    return [event["data"] for backend in backends for event in backend.accepted]


@pytest.mark.release
@pytest.mark.parametrize(
    ("good", "sick", "max_attempts"),
    [
        pytest.param(1, lambda events: 500, 10, id="one of two"),
        pytest.param(2, lambda events: 500, 1, id="one of three"),
        pytest.param(1, lambda events: 502, 1, id="a bad gateway"),
        pytest.param(1, lambda events: 400, 10, id="a wrong secret"),
        pytest.param(1, lambda events: 500 if events else 200, 10, id="it accepts the empty list"),
    ],
)
def test_a_sick_replica_costs_no_event(good, sick, max_attempts, serve, nginx, start, redis_client):
    replicas = [serve() for _ in range(good)]
    relay = start(nginx(serve(sick), *replicas), max_attempts=max_attempts)
    for number in range(8):
        relay.publish_sync(tap(number) if number % 2 else order("A", number))
        wait_until(lambda: group_is_done(redis_client))
    assert sorted(accepted(*replicas)) == list(range(8))
    assert not relay.facts.of(ConsumerDeadLettered)


@pytest.mark.release
@pytest.mark.parametrize(("bad", "status"), [(tap("bad"), 400), (order("A", "bad"), 500)], ids=["input", "event"])
def test_a_bad_event_is_found_beside_a_sick_replica(bad, status, serve, nginx, start, redis_client):
    good = serve(refusing(status))
    relay = start(nginx(serve(lambda events: 500), good), max_attempts=2)
    for event in (tap(1), bad, tap(2)):
        relay.publish_sync(event)
    wait_until(lambda: group_is_done(redis_client))
    assert (accepted(good), relay.consumer_dead_letters.count()) == ([1, 2], 1)


def test_the_end_of_an_outage_blames_no_event(serve, start, redis_client):
    """The first request that the backend accepts again is an empty list."""
    failed = []

    def answer(events):
        if len(failed) == 2:
            return 200
        failed.extend(events)
        return 500

    backend = serve(answer)
    add_numbers(redis_client, "A", [1])
    start(backend.url, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert accepted(backend) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_djangos_204_with_a_body_is_accepted(server, run_child, start, redis_client, tmp_path):
    require_module("django")
    require_module(server)
    (tmp_path / "site_.py").write_text(DJANGO)
    port = free_port()
    code, arguments = SERVERS[server]
    run_child(code, *arguments.format(port=port).split(), PYTHONPATH=str(tmp_path), EVENTS=str(tmp_path / "events"))
    wait_until(lambda: listens(port), 60)
    add_numbers(redis_client, "A", range(1, 11))
    start(f"http://127.0.0.1:{port}/events", consumer_batch=1)
    wait_until(lambda: group_is_done(redis_client))
    assert list(map(json.loads, (tmp_path / "events").read_text().splitlines())) == [[n] for n in range(1, 11)]


def test_a_long_header_is_accepted(serve, start, redis_client):
    backend = serve(lambda events: (200, {"Content-Security-Policy": "x" * 9000}))
    add_numbers(redis_client, "A", range(1, 11))
    start(backend.url, consumer_batch=1)
    wait_until(lambda: group_is_done(redis_client))
    assert len(backend.requests) == 10


def test_an_input_that_a_firewall_refuses_does_not_block_its_room(serve, start, redis_client):
    statuses = [302, 403, 404, 406, 409, 415]
    backend = serve(lambda events: max((event["data"] for event in events), default=200))
    relay = start(backend.url, **NEVER)
    for status in statuses:
        relay.publish_sync(tap(status, user=str(status)))
    relay.publish_sync(tap(200))
    wait_until(lambda: group_is_done(redis_client))
    assert (accepted(backend), relay.consumer_dead_letters.count()) == ([200], len(statuses))


@pytest.mark.release
def test_a_flood_of_bad_inputs_holds_up_nobody_else(serve, start, make_relay, engine, redis_client):
    backend = serve(refusing(400, seconds=0.05))
    producer = make_relay(engine, [ORDERS], worker=False)
    for number in range(150):
        producer.publish_sync(tap("bad", user="mallory"))
        if number % 10 == 9:
            producer.publish_sync(tap(number))
    producer.publish_sync(order("A", "ended", type="round.ended"))
    relay = start(backend.url, **NEVER)
    wait_until(lambda: group_is_done(redis_client), 60)
    assert accepted(backend) == [*range(9, 150, 10), "ended"]
    assert len(backend.requests) < 70
    assert relay.consumer_dead_letters.count() == len(relay.facts.of(ConsumerDeadLettered)) == 150
    assert inbox(engine) == {"applied": 16, "dead": 150}

    relay.publish_sync(tap("good", user="mallory"))
    wait_until(lambda: accepted(backend)[-1] == "good")


def test_one_bad_input_among_many_costs_few_requests_and_no_other_input(serve, start, make_relay, engine, redis_client):
    backend = serve(refusing(400))
    producer = make_relay(engine, [ORDERS], worker=False)
    for data in [*range(40), "bad", *range(40, 49)]:
        producer.publish_sync(tap(data))
    start(backend.url, **NEVER)
    wait_until(lambda: group_is_done(redis_client))
    assert accepted(backend) == list(range(49))
    assert sum(bool(events) for _, events in backend.requests) < 20


def test_retries_that_hang_leave_room_for_other_rooms(serve, start, redis_client):
    """An event fails at once the first time, and hangs from then on."""
    tries = collections.Counter()
    go_on = threading.Event()

    def answer(events):
        for event in events:
            if event["data"] == 0:
                tries[event["channel"]] += 1
                return 500 if tries[event["channel"]] == 1 else go_on.wait(60) and 200
        return 200

    backend = serve(answer)
    relay = start(backend.url)
    try:
        for count, room in enumerate("ABCD", 1):
            add_entry(redis_client, room, 0)
            wait_until(lambda: len(relay.facts.of(ConsumerFailed)) == count)  # noqa: B023
        wait_until(lambda: tries.total() >= 7)
        for number in range(1, 11):
            add_entry(redis_client, f"other-{number}", number)
            wait_until(lambda: len(backend.accepted) == number)  # noqa: B023
    finally:
        go_on.set()
    wait_until(lambda: len(backend.accepted) == 14)


@pytest.mark.parametrize(
    ("status", "is_a_date", "of_all"), [(429, True, True), (503, True, True), (503, False, False), (500, False, False)]
)
def test_retry_after_is_respected_with_each_status_and_in_each_form(
    status, is_a_date, of_all, serve, start, redis_client
):
    times = []

    def answer(events):
        if events:
            times.append(time.monotonic())
        if len(times) > 1 or not (events or of_all):
            return 200
        return status, {"Retry-After": email.utils.formatdate(time.time() + 2, usegmt=True) if is_a_date else "1"}

    backend = serve(answer)
    add_numbers(redis_client, "A", [1])
    start(backend.url)
    wait_until(lambda: backend.accepted)
    assert times[1] - times[0] >= 1


@pytest.mark.parametrize("status", [502, 504])
def test_an_overloaded_gateway_gets_a_pause_before_a_request_is_split(status, serve, start, redis_client):
    times = []
    statuses = itertools.chain([status], itertools.repeat(200))
    backend = serve(lambda events: times.append(time.monotonic()) or next(statuses) if events else 200)
    add_numbers(redis_client, "A", [1, 2])
    start(backend.url, reconnect_delay=0.5, reconnect_delay_max=0.5)
    wait_until(lambda: len(backend.accepted) == 2)
    assert times[1] - times[0] >= 0.5
