"""Long lists of consumer dead letters."""

from collections.abc import Sequence

from sqlalchemy import Engine, text

from tests.support.rows import numbers

_INSERT = """
    INSERT INTO zzol_inbox_dead_letter (id, consumer, stream_key, entry_id, event_id, event_type, channel, fields,
        status, last_error, deliveries, replays, created_at, updated_at)
    SELECT n, 'billing', :key, CONCAT(n, '-0'), UNHEX(LPAD(HEX(n), 32, '0')), 'paid', CONCAT('orders:o', n), x'80',
        'DEAD_LETTER', ELT(SUBSTRING(CAST(:digits AS BINARY), n, 1), {errors}), 10, 0,
        '2020-01-01' + INTERVAL n SECOND, '2020-01-01' + INTERVAL n SECOND
    FROM {numbers} ORDER BY n
"""


def add_dead_letters(engine: Engine, errors: Sequence[str]) -> None:
    """Add one for each error. Number N has the channel ``orders:oN``, and failed N seconds after 2020 began."""
    distinct = list(dict.fromkeys(errors))
    assert len(distinct) <= 9, "one digit names the error of each row"
    digits = "".join(str(distinct.index(error) + 1) for error in errors)
    values = {f"error{index}": error for index, error in enumerate(distinct)}
    insert = _INSERT.format(errors=", ".join(f":{name}" for name in values), numbers=numbers(range(1, len(errors) + 1)))
    with engine.begin() as connection:
        connection.execute(text(insert), {"key": "zzol:{orders:0}", "digits": digits, **values})
