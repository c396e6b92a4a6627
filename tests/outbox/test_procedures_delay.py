"""``zzol_record_after`` takes a delay, so no time zone of a driver or a session matters."""

import pymysql
import pytest

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.grants import create_user
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import connect, run
from zzol_relay import Settings, sql_api

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

AFTER = "CALL zzol_record_after('room:A', 'ended', '{}', %s, @id)"
DELAYS = "SELECT TIMESTAMPDIFF(MICROSECOND, created_at, due_at) / 1e6 FROM zzol_outbox_scheduled ORDER BY id"


@pytest.mark.parametrize("mode", ["", "TRADITIONAL"])
def test_a_delay_is_the_same_in_every_time_zone(engine, mode):
    sql_api.install(engine, STREAMS)
    with connect(create_user(engine, "caller")) as connection:
        run(connection, "SET time_zone = '+09:00', sql_mode = %s", mode)
        for seconds in (30, 100.5, "90", 1e-7, "3e2", -5, "-1e30", 3e9):
            run(connection, AFTER, seconds)
        for wrong in (None, "", "2 minutes", "2030-01-01 00:00:00", 1.8e12, "1e999"):
            with pytest.raises(pymysql.Error, match="seconds: pass a number"):
                run(connection, AFTER, wrong)
        connection.commit()
        assert column(engine, DELAYS) == pytest.approx([30, 100.5, 90, 0, 300, 0, 0, 3e9], abs=5)
        run(connection, "CALL zzol_cancel(@id, @cancelled)")
        assert run(connection, "SELECT @cancelled") == 1


@pytest.mark.extended
def test_an_installation_without_it_gets_it_from_its_owner(engine):
    owner = create_user(engine, "procedures").render_as_string(hide_password=False)
    sql_api.install(owner, STREAMS)
    execute(engine, "DROP PROCEDURE zzol_record_after")
    assert sql_api.install(engine) == sql_api.problems(engine) == []
    assert "older release" in sql_api.check(Settings(database_url=owner), []).found
    assert sql_api.install(owner) == ["created zzol_record_after"]
    # As while the installer replaces it.
    execute(engine, "DROP PROCEDURE zzol_write")
    with connect(engine.url) as connection:
        run(connection, AFTER, 60)
        connection.commit()
    assert column(engine, DELAYS) == pytest.approx([60], abs=5)
