"""The database that tests share must behave like a new one."""

from sqlalchemy import NullPool, create_engine, text


def test_the_rows_of_the_last_test_block_no_insert(_databases, database_server, make_relay):  # noqa: PT019
    """Deleted rows stay while a snapshot may need them. To insert the key of one locks the gap behind it."""
    with _databases.database(database_server, with_tables=True) as url:
        engine = create_engine(url, poolclass=NullPool)
    relay = make_relay(engine, start=False)
    with relay.begin(engine) as connection:
        relay.record(connection, "room:A", "t")

    elsewhere = create_engine(engine.url.set(database="mysql"), poolclass=NullPool)
    with elsewhere.connect() as old_reader:
        old_reader.execute(text("START TRANSACTION WITH CONSISTENT SNAPSHOT"))
        with (
            _databases.database(database_server, with_tables=True),
            relay.begin(engine) as first,
            relay.begin(engine) as second,
        ):
            second.execute(text("SET innodb_lock_wait_timeout = 1"))
            assert relay.record_now(first, "room:A", "t").sequence == 1
            assert relay.record_now(second, "room:B", "t").sequence == 1
