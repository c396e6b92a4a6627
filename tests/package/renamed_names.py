"""Runs the relay with libraries whose private names are renamed, as their next release may do.

Usage: renamed_names.py plain|django|alembic PACKAGE:NAME ...
"""

import asyncio
import os
import re
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

scenario, *renames = sys.argv[1:]
renamed = set()
get_code = SourceFileLoader.get_code


def get_renamed_code(loader, module):
    ours = [each for each in renames if each.startswith(module.partition(".")[0] + ":")]
    source = original = Path(loader.path).read_text() if ours else ""
    for each in ours:
        source, count = re.subn(rf"\b{each.partition(':')[2]}\b", r"\g<0>_renamed", source)
        renamed.update([each] * count)
    return get_code(loader, module) if source == original else compile(source, loader.path, "exec")


SourceFileLoader.get_code = get_renamed_code

from sqlalchemy import create_engine, make_url  # noqa: E402
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine  # noqa: E402

from zzol_relay import ConfigurationError, Event, Relay, Stream, migrate  # noqa: E402

URL = make_url(os.environ["DATABASE"])


async def plain():
    Relay(URL.update_query_dict({"ssl_mode": "VERIFY_IDENTITY"}).render_as_string(False), [])
    Relay(create_engine(URL, creator=lambda: None), [])
    engine = create_async_engine(URL.set(drivername="mysql+aiomysql"))
    relay = Relay(engine, [Stream(name="orders", groups=True)])
    deliveries = asyncio.Queue()

    @relay.consumer("billing", stream="orders", timeout=20)
    async def handle(session, event):
        deliveries.put_nowait(event.deliveries)

    async with relay:
        for _ in range(3):
            async with AsyncSession(engine) as session, session.begin():
                await session.run_sync(relay.record_all, [Event("orders:A", "paid")])
            assert await asyncio.wait_for(deliveries.get(), 20) == 1
    await engine.dispose()


def django():
    import django
    from django.conf import settings
    from django.db import transaction
    from django.test.utils import setup_test_environment

    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": URL.database}},
        INSTALLED_APPS=["zzol_relay.django"],
        ZZOL_RELAY={"streams": {"orders": {}}, "autostart": False},
    )
    django.setup()
    from zzol_relay.django import record

    with transaction.atomic():
        record("orders:A", "paid")
    print("RECORDED")
    setup_test_environment()
    with transaction.atomic():
        record("orders:A", "paid")


def alembic():
    from alembic import op
    from alembic.operations import Operations
    from alembic.runtime.migration import MigrationContext

    with create_engine("sqlite://").connect() as connection, Operations.context(MigrationContext.configure(connection)):
        migrate(create_engine(URL))
        op.execute("SELECT 1")


try:
    {"plain": lambda: asyncio.run(plain()), "django": django, "alembic": alembic}[scenario]()
    print("WORKS")
except ConfigurationError as error:
    print("REFUSED", error)
assert renamed == set(renames), set(renames) - renamed
