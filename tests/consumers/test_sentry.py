"""With an initialized Sentry, each job has its own scope and trace, and each dead letter is reported once."""

import json

import pytest

from tests.django.job_setup import require_tasks
from tests.support.databases import ON_ONE_DATABASE
from tests.support.processes import ROOT
from zzol_relay import migrate

pytestmark = [pytest.mark.extended, ON_ONE_DATABASE]

PROGRAM = """
    import asyncio, functools, json, logging, os, runpy, sys, threading, time
    import sentry_sdk
    from sqlalchemy import create_engine, text
    from zzol_relay import GiveUp, Relay, Stream
    from zzol_relay.base.log import get_logger

    items = []

    class Collect(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            items.extend((item.type, json.loads(item.get_bytes())) for item in envelope.items)

    sentry_sdk.init = functools.partial(sentry_sdk.init, transport=Collect(), traces_sample_rate=1.0)
    if sys.argv[1].endswith(".py"):
        runpy.run_path(sys.argv[1])
    else:
        exec(sys.argv[1])
    sentry_sdk.set_tag("region", "eu")
    sentry_sdk.set_user({"id": "whoever started the relay"})
    logging.getLogger().addHandler(logging.NullHandler())
    engine = create_engine(os.environ["DATABASE_URL"])
    relay = Relay(engine, [Stream("room", groups=True)], redis_url=os.environ["REDIS_URL"], retry_delay=0.01)
    both = threading.Barrier(2)

    def work(event, session=None):
        sentry_sdk.set_user({"id": event.key})
        sentry_sdk.add_breadcrumb(message=f"paying {event.key}")
        secret = event.data["token"]
        if session is not None:
            session.execute(text("SELECT 'asked', :secret"), {"secret": secret})
        if event.consumer == "def":
            both.wait(30)
        if event.key == "ann":
            raise LookupError(f"no wallet for {secret}") from KeyError(secret)

    async def work_async(event):
        work(event)

    def callback(session, event, result):
        try:
            work(event)
        except LookupError as error:
            raise GiveUp(str(error))

    relay.consumer("handler", stream="room", max_attempts=2)(lambda session, event: work(event, session))
    relay.task("def", stream="room", max_attempts=1)(lambda event: work(event))
    relay.task("async", stream="room", max_attempts=2)(work_async)
    relay.task("callback", stream="room", max_attempts=1, on_success=callback)(lambda event: None)
    with relay:
        with relay.begin(engine) as connection:
            for player in ("ann", "bob"):
                relay.record(connection, f"room:{player}", "due", {"token": os.environ["TOKEN"]})
        while True:
            with engine.connect() as connection:
                if connection.scalar(text("SELECT COUNT(*) FROM zzol_inbox_event")) == 8:
                    break
            time.sleep(0.05)
    error = RuntimeError("first line\\n" + os.environ["TOKEN"])
    get_logger("zzol_relay.hub").error("a callback failed", exc_info=error)
    sentry_sdk.capture_message("the application's own")
    sentry_sdk.flush()
    print("sent", json.dumps(items), flush=True)
"""
TOKEN = "tok_4111111111111111"
CONSUMERS = ["async", "callback", "def", "handler"]
EARLIER_RECIPE = """
from sentry_sdk.integrations.logging import LoggingIntegration

def without_messages(event, hint):
    if event.get("logger", "").startswith("zzol_relay."):
        for exception in event.get("exception", {}).get("values", []):
            exception["value"] = ""
    return event

sentry_sdk.init(integrations=[LoggingIntegration(level=None, event_level=logging.ERROR)], before_send=without_messages)
"""


def root_spans(items):
    """Map each root span's trace to its name. Version 2 sends transactions."""
    transactions = [each for kind, each in items if kind == "transaction"]
    spans = [span for kind, each in items if kind == "span" for span in each["items"] if span["is_segment"]]
    found = [(each["contexts"]["trace"]["trace_id"], each["transaction"]) for each in transactions]
    found += [(span["trace_id"], span["name"]) for span in spans]
    return [(trace, name) for trace, name in found if name.endswith(" due")]


@pytest.mark.parametrize(
    "setup",
    ["sentry_sdk.init()", EARLIER_RECIPE, str(ROOT / "docs/examples/guides/tracking.py")],
    ids=["plain", "earlier recipe", "recipe"],
)
def test_dead_letters_and_traces(setup, engine, child_env, run_child):
    migrate(engine)
    child = run_child(PROGRAM, setup, **child_env, TOKEN=TOKEN)
    items = json.loads(child.wait_for_line("sent", 90).removeprefix("sent "))
    *reports, own = [each for kind, each in items if kind == "event"]
    assert TOKEN not in json.dumps(reports)
    assert own["user"]["id"] == "whoever started the relay"
    assert "zzol_relay_" not in json.dumps(own["breadcrumbs"])
    assert "paying" not in json.dumps(own["breadcrumbs"])
    if setup.endswith(".py"):
        assert reports[-1]["exception"]["values"][0]["value"] == "first line"

    letters = [each for each in reports if each["logger"] != "zzol_relay.hub"]
    assert sorted(each["extra"]["consumer"] for each in letters) == CONSUMERS
    spans = root_spans(items)
    names = dict(spans)
    # Six calls succeed, and six fail, counting the callbacks and the retries.
    assert len(names) == len(spans) == 12
    for letter in letters:
        consumer = letter["extra"]["consumer"]
        assert (letter["user"]["id"], letter["tags"]["region"]) == ("ann", "eu")
        assert names[letter["contexts"]["trace"]["trace_id"]] == f"{consumer} due"
        crumbs = [each["message"] for each in letter["breadcrumbs"]["values"]]
        assert crumbs[0] == "paying ann"
        assert not [each for each in crumbs if "zzol" in each or "bob" in each]
        assert any("asked" in each for each in crumbs) == (consumer == "handler")
        errors = letter["exception"]["values"]
        assert errors[-1]["value"].endswith("no wallet for <data>") != (setup == EARLIER_RECIPE)
        frames = [frame for error in errors for frame in error.get("stacktrace", {}).get("frames", [])]
        assert "work" in [frame["function"] for frame in frames]
        assert not any("vars" in frame for frame in frames)


DJANGO_JOB = """
    import json, logging, time
    import django, sentry_sdk
    from django.conf import settings
    from sentry_sdk.integrations.logging import LoggingIntegration

    reports = []

    class Collect(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            reports.extend(filter(None, [envelope.get_event()]))

    sentry_sdk.init(transport=Collect(), integrations=[LoggingIntegration(event_level=logging.ERROR)])
    settings.TASKS = {"default": {"BACKEND": "zzol_relay.django.tasks.Backend"}}
    django.setup()
    from tests.django.project.shop.jobs import broken
    from zzol_relay.consumers.monitoring.sentry import reporting_dead_letter
    from zzol_relay.django.management.commands.zzol_consumers import Command

    (relay,) = Command().make_relays(["default"], {"names": []})
    with relay:
        broken.enqueue("".join(["tok_", "4111"]))
        while not any("exception" in each for each in reports):
            time.sleep(0.05)
    with reporting_dead_letter({"consumer": "crashing", "error": "it never finished"}):
        logging.getLogger("zzol_relay.consumer").error("entry is a dead letter")
    print("sent", json.dumps(reports), flush=True)
"""


def test_a_django_job_and_a_letter_without_an_exception(engine, child_env, run_child):
    require_tasks()
    migrate(engine)
    child = run_child(DJANGO_JOB, **child_env, DJANGO_SETTINGS_MODULE="tests.django.project.settings")
    job, crashed = json.loads(child.wait_for_line("sent", 90).removeprefix("sent "))
    assert job["transaction"] == "tasks.default tests.django.project.shop.jobs.broken"
    assert job["exception"]["values"][-1]["value"] == "'<data>'"
    assert "tok_4111" not in json.dumps(job)
    assert crashed["message"] == "crashing has a dead letter: it never finished"


IN_A_REQUEST = """
    import json, logging, sys
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration
    from zzol_relay.consumers.monitoring.sentry import reporting_dead_letter, with_sentry
    from zzol_relay.base.events.event import Event

    class Print(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            if report := envelope.get_event():
                print(json.dumps(report))

    sentry_sdk.init(transport=Print(), integrations=[LoggingIntegration(level=logging.INFO, event_level=None)])
    visitor = "192.0.2.7"
    for name, scope in ("isolation", sentry_sdk.get_isolation_scope()), ("current", sentry_sdk.get_current_scope()):
        scope.set_tag(name, "kept")
        scope.set_extra("address", visitor)
        scope.set_context("visitor", {"address": visitor})
        scope.add_event_processor(lambda report, hint: report | {"user": {"ip_address": visitor}})
    try:
        with with_sentry("mail", None)(Event("room:A", "due")):
            url = "https://example.org/bot123:KEY/send?to=ann"
            logging.getLogger("httpx").warning('HTTP Request: POST %s "HTTP/1.1 500"', url, extra={"url": url})
            raise LookupError
    except LookupError:
        with reporting_dead_letter({"consumer": "mail", "event_id": "None"}, sys.exc_info()):
            pass
"""


@pytest.fixture
def report(run_child, _database_kind):
    (line,) = run_child(IN_A_REQUEST).output()
    return json.loads(line)


def test_logged_breadcrumbs_are_redacted(report):
    (crumb,) = report["breadcrumbs"]["values"]
    assert (crumb["message"], crumb["data"]) == ('HTTP Request: POST https://example.org/<data> "HTTP/1.1 500"', {})


def test_only_tags_come_from_the_code_that_started_the_relay(report):
    assert report["tags"] == {"isolation": "kept", "current": "kept", "zzol.consumer": "mail"}
    assert "192.0.2.7" not in json.dumps(report)
