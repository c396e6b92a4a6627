"""With ``wake="binlog"``, the binary log wakes the poller, whatever happens to the log and its connection."""

from functools import partial

import pytest
from sqlalchemy import create_engine

from loadtest.harness.proxy import TcpProxy
from loadtest.harness.servers import create_tables, make_database_server
from tests.support.databases import ON_ONE_DATABASE, create_user
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import commit_one
from tests.support.streams import values
from tests.support.telemetry_recorder import failure_of
from tests.support.waiting import wait_until
from zzol_relay import sql_api
from zzol_relay.telemetry import BinlogChanged

COMPRESSED = {
    "mariadb": "log_bin_compress = ON, GLOBAL log_bin_compress_min_len = 10",
    "mysql": "binlog_transaction_compression = ON",
}


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_binlog_wakes_the_poller_in_every_format_and_after_faults(
    database_server, make_relay, redis_client, facts, monkeypatch
):
    monkeypatch.setattr("zzol_relay.outbox.sql.binlog._READ_TIMEOUT_SECONDS", 1.0)
    with (
        make_database_server(database_server.kind, "log-bin=binlog") as server,
        TcpProxy("127.0.0.1", server.port) as proxy,
    ):
        engine = create_engine(server.url, pool_pre_ping=True)
        create_tables(engine)
        sql_api.install(engine, STREAMS)
        user = create_user(engine)
        url = user.set(port=proxy.port).render_as_string(hide_password=False)
        relay = make_relay(url, wake="binlog", wake_interval=600, poll_interval=600, poller_lease=600)
        assert "needs REPLICATION SLAVE" in facts.wait_for(failure_of("binlog"), 30)[0].error
        execute(engine, f"GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO '{user.username}'@'127.0.0.1'")
        # Only new connections have the privileges.
        relay._process.database.dispose()

        def connected() -> bool:
            return facts.of(BinlogChanged)[-1:] == [BinlogChanged(True)]

        def arrived_or_sent(data: str) -> bool:
            if not (arrived := data in values(redis_client)):
                commit_one(engine.url, data=f'"{data}"')
            return arrived

        def hears(name: str) -> None:
            wait_until(connected, 60)
            # Nothing else wakes this poller, but the first event may profit from an earlier wake. On a busy machine,
            # a commit may become visible after the last poll. The next commit then helps.
            for data in (f"{name} 1", f"{name} 2"):
                wait_until(partial(arrived_or_sent, data), 60)

        for setting in ("binlog_format = MIXED", "binlog_format = ROW", COMPRESSED[server.kind]):
            execute(engine, f"SET GLOBAL {setting}")
            hears(setting)

        proxy.stall()
        wait_until(lambda: not connected(), 60)
        execute(engine, "FLUSH BINARY LOGS")
        execute(engine, f"PURGE BINARY LOGS TO '{column(engine, 'SHOW BINARY LOGS')[-1]}'")
        proxy.resume()
        hears("silent and purged")

        server.kill()
        wait_until(lambda: not connected(), 60)
        server.start()
        hears("restarted")
        relay.stop()
        assert not connected()
        engine.dispose()


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_without_a_binary_log_it_says_so_and_events_still_arrive(engine, make_relay, redis_client, facts):
    sql_api.install(engine, STREAMS)
    make_relay(engine, wake="binlog")
    assert "log_bin" in facts.wait_for(failure_of("binlog"), 30)[0].error
    assert facts.of(BinlogChanged) == [BinlogChanged(False)]
    commit_one(engine.url)
    wait_until(lambda: values(redis_client) == [0])
