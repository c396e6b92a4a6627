"""A command imports only what it uses, and a server imports everything before its first request."""

import pytest

pytestmark = pytest.mark.extended

START = """
    import atexit, os, sys, typing
    import django
    from django.conf import settings

    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "zzol_relay.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE_FILE"]}},
        ZZOL_RELAY={
            "streams": {"room": {"groups": True}}, "mode": "polling", "worker": False, "redis_url": os.environ["REDIS"]
        },
    )

    def ours():
        return {name for name in list(sys.modules) if name.startswith(("zzol_relay", "redis", "apscheduler"))}

    def record_one():
        from django.db import transaction
        from zzol_relay.django import record_now

        with transaction.atomic():
            return record_now("room:A", "created").sequence
"""
OF_THE_REST = (
    "zzol_relay.app.process", "apscheduler", "zzol_relay.hub.hub", "jwt", "websockets",
    "zzol_relay.dashboard", "starlette", "alembic", "typer",
)  # fmt: skip
OF_CONSUMERS = ("zzol_relay.app.relay", "zzol_relay.consumers.consumer")


@pytest.fixture
def run(run_child, sqlite_engine, tmp_path):
    """These programs only record, so they need no Redis."""
    env = {"DATABASE_FILE": sqlite_engine.url.database, "REDIS": f"unix://{tmp_path}/none"}
    return lambda script, *arguments: run_child(START + script, *arguments, **env).output()


def test_a_command_imports_only_what_it_uses(run):
    script = f"""
    django.setup()
    from zzol_relay import Event, RejectedError
    from zzol_relay.django import block, dashboard_urls, declare, record
    dashboard_urls()
    print([name for name in {(*OF_THE_REST, *OF_CONSUMERS, "redis")} if name in sys.modules])

    from django.core import checks
    assert checks.run_checks(tags=["zzol_relay"]) == []
    print([name for name in {(*OF_THE_REST, *OF_CONSUMERS)} if name in sys.modules])

    from zzol_relay.django import consumer, get_relay, task
    consumer("reader", stream="room")(lambda event: None)
    task("caller", stream="room")(lambda event: None)
    assert typing.get_type_hints(get_relay)["return"].__name__ == "Relay"
    print([name for name in {OF_THE_REST} if name in sys.modules])
    """
    assert run(script) == ["[]", "[]", "[]"]


@pytest.mark.parametrize(
    "start",
    [
        "from django.core.wsgi import get_wsgi_application; get_wsgi_application()",
        "from django.core.asgi import get_asgi_application; get_asgi_application()",
        "import uvicorn; django.setup()",
        "sys.argv[1:] = ['runserver', '--skip-checks']; django.setup()",
        "django.setup(); os.fork() and os._exit(os.waitstatus_to_exitcode(os.wait()[1]))",
    ],
    ids=["wsgi", "asgi", "setup first", "runserver", "fork"],
)
def test_the_first_request_or_job_waits_for_no_import(start, run):
    script = f"""
    {start}
    loaded = ours()
    from zzol_relay import Health
    from zzol_relay.django import task, with_hub
    from zzol_relay.hub import Tokens
    print(record_one(), sorted(ours() - loaded))
    """
    assert run(script) == ["1 []"]


def test_the_first_event_may_come_when_the_program_exits(run):
    script = """
    django.setup()
    atexit.register(lambda: print(record_one()))
    """
    assert run(script) == ["1"]
