"""The application's ``sql_select_limit`` applies only to its own queries."""

from tests.support.consumers import SHARING, add_numbers, group_is_done, inbox, write
from tests.support.waiting import wait_until
from zzol_relay import RejectedError


def test_each_event_is_handled_once(engine, make_engine, start_consumer, effects, redis_client):
    calls = []

    def handler(session, event):
        calls.append(event.data)
        write(session, event)
        if event.data == 4:
            raise RejectedError("on purpose")

    limited = make_engine(engine.url, connect_args={"init_command": "SET sql_select_limit = 1"})
    start_consumer(handler, on=limited, declare=SHARING)
    for numbers in ([1, 2], [3, 4, 5]):
        add_numbers(redis_client, "A", numbers)
        wait_until(lambda: group_is_done(redis_client))
    assert calls == [1, 2, 3, 4, 5]
    assert (effects.of("A"), inbox(engine)) == ([1, 2, 3, 5], {"applied": 4, "rejected": 1})
