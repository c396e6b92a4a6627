"""A handler's ``USE`` never reaches the application's pool. ``test_kept_connections`` covers each driver."""

import pytest
from sqlalchemy import text
from sqlalchemy.event import listen
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import wait_until

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


class Base(DeclarativeBase):
    pass


class Missing(Base):
    __tablename__ = "missing"
    id: Mapped[int] = mapped_column(primary_key=True)


def replace_the_drivers_method(driver, entry):
    driver._execute_command = driver._execute_command


@pytest.mark.parametrize("has_hook", [True, False])
@pytest.mark.parametrize(("ending", "error"), [("returns", "switch back"), ("fails to flush", "no such table")])
def test_the_pool_gets_its_database_back(ending, error, has_hook, engine, make_engine, start_consumer, redis_client):
    single = make_engine(engine.url, pool_size=1, max_overflow=0)
    if not has_hook:
        listen(single, "connect", replace_the_drivers_method)

    def handle(session, event):
        session.execute(text("USE information_schema"))
        if ending == "fails to flush":
            session.add(Missing(id=1))
            try:
                session.flush()
            except Exception:
                raise ValueError("no such table") from None

    start_consumer(handle, on=single, max_attempts=1)
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    assert column(single, "SELECT DATABASE()") == [engine.url.database]
    assert error in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter")[0]
