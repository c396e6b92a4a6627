"""A job of one kind whose events arrive in one way, as its application and its operator see it."""

import uuid
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import redis
from sqlalchemy import Engine, text

from tests.consumers.contract.differences import Difference
from tests.consumers.contract.kinds import CONSUMERS, Kind, Worker
from tests.consumers.contract.service import OK, Callback, Service
from tests.consumers.contract.ways import Way
from tests.support.consumers import KEY, group_is_done, order, record
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import ConsumerDeadLetter, Relay, Retry, Stream

BACKOFF = timedelta(hours=1)
"""No retry is due until the test calls ``try_again``, so the number of calls never depends on the machine's speed."""
_LONG_WAIT = timedelta(seconds=10)
_ALL = 10_000
_FINAL_STATES = {"applied": "applied", "rejected": "rejected", "compensated": "refunded"}


class Job:
    """Call ``start``, tell ``service`` how to answer, and then call ``run`` or ``begin``.

    An event is named by its channel's key. It comes to rest in one of these states: ``applied``, ``rejected``,
    ``refunded``, ``dead letter``, or ``waiting`` for a retry that is far from due.
    """

    def __init__(
        self,
        kind: Kind,
        way: Way,
        engine: Engine,
        client: redis.Redis,
        settings: dict[str, Any],
        make_relay: Callable[..., Relay],
    ) -> None:
        self.kind = kind
        self.way = way
        self.engine = engine
        self.service = Service()
        self.pay = Callback("paid")
        self.refund = Callback("refunded")
        self.event_ids: dict[str, uuid.UUID] = {}
        self._client = client
        self._settings = settings
        self._make_relay = make_relay
        self._workers = ExitStack()
        self._began = datetime.now(UTC) - timedelta(minutes=1)

    def differs(self, difference: Difference) -> bool:
        return difference.applies(self.kind, self.way)

    # The application

    def start(self, *keys: str, attempts: int = 1, shards: int = 1, settings: Any = None, **options: Any) -> None:
        """Start a worker with these options, and prepare an event with so many ``attempts`` left in each channel."""
        self.keys = list(keys or ["A"])
        self._stream = Stream(name="orders", groups=True, shards=shards)
        self._settings |= settings or {}
        self._options = {"max_attempts": self.way.max_attempts(attempts), "retry_delay": BACKOFF, **options}
        self.operator = self._make_relay(self.engine, [self._stream], worker=False, **self._settings)
        if self.way.is_replay and self.kind in CONSUMERS and "on_give_up" in options:
            # The callback would leave no open letter, so let an earlier deployment without it store the letter.
            self.add_worker(on_give_up=None, compensates=None)
            self.prepare()
            self.restart()
        else:
            self.add_worker()
            self.prepare()

    def prepare(self) -> None:
        self.way.prepare(self, self.keys)
        self.service.answer(OK)
        self.service.forget_calls()

    def add_worker(self, kind: Kind | None = None, **options: Any) -> None:
        worker = Worker(self.engine, self._stream, self._settings, self.service, self._options | options)
        self._workers.enter_context((kind or self.kind).run(worker))

    def stop(self) -> None:
        """Stop the workers gracefully. After that, no further call or log record can appear."""
        self._workers.close()

    def restart(self, **options: Any) -> None:
        self.stop()
        self.add_worker(**options)

    def send(self, *keys: str) -> None:
        """Record a new event in each channel."""
        events = record(self.operator, self.engine, [order(key, None) for key in keys])
        self.event_ids |= {key: event.event_id for key, event in zip(keys, events, strict=True)}

    def begin(self, *keys: str) -> None:
        """Let the prepared events reach the job."""
        self.way.begin(self, list(keys) or self.keys)

    def run(self) -> str:
        """Let the only prepared event reach the job, and return the state in which it comes to rest."""
        self.begin()
        return self.state()

    def run_again(self) -> str:
        """Like ``run``, for an event that has come to rest before."""
        self.try_again(*self.keys)
        return self.state()

    # The operator

    def try_again(self, *keys: str) -> None:
        """Make the retries in these channels due, and replay the dead letters in those that have no retry."""
        retries = {key: retry.id for key, retry in self.retries().items() if key in keys}
        letters = [letter.id for key, letter in self.letters().items() if key in keys and key not in retries]
        assert len(retries) + len(letters) == len(keys)
        if retries:
            assert self.operator.retries.retry(list(retries.values())) == len(retries)
        if letters:
            assert self.operator.consumer_dead_letters.replay(letters) == len(letters)

    def republish(self) -> None:
        """Republish all events after Redis has trimmed them."""
        self.wait_until_idle()
        self._client.xtrim(KEY, maxlen=0, approximate=False)
        self.operator.republish(self._began, include_trimmed=True)
        assert self._client.xlen(KEY)

    def wait_until_idle(self) -> None:
        """Wait until the job has finished every entry in Redis."""
        wait_until(lambda: group_is_done(self._client))

    def retries(self) -> dict[str, Retry]:
        return {_key(retry.channel): retry for retry in self.operator.retries.list(limit=_ALL)}

    def letters(self) -> dict[str, ConsumerDeadLetter]:
        """The newest open dead letter of each channel."""
        return {_key(letter.channel): letter for letter in self.operator.consumer_dead_letters.list(limit=_ALL)}

    def failure(self, key: str) -> Retry:
        """What is stored about an event's failed attempts."""
        (failure,) = self.operator.events.failures(self.event_ids[key])
        return failure

    def findings(self) -> list[str]:
        """What ``status`` says about the job."""
        texts = [f"{each.name} {each.problem} {each.advice}" for each in self.operator.diagnose()]
        return [each for each in texts if "billing" in each]

    def state(self) -> str:
        (state,) = self.settle().values()
        return state

    def settle(self, *keys: str) -> dict[str, str]:
        """Wait until the latest event in each channel, or in each prepared one, is at rest. Return their states."""
        states: dict[str, str | None] = dict.fromkeys(keys or self.keys)

        def are_at_rest() -> bool:
            current = self.states()
            states.update({key: current.get(key) for key in states})
            return all(states.values())

        try:
            wait_until(are_at_rest)
        except AssertionError:
            busy = {key: self.service.calls.count(key) for key, state in states.items() if state is None}
            letters = column(self.engine, "SELECT CONCAT(channel, ' ', status) FROM zzol_inbox_dead_letter")
            retries = {key: retry.last_error for key, retry in self.retries().items()}
            raise AssertionError(f"never came to rest after so many calls: {busy}; {letters=}; {retries=}") from None
        return states

    def states(self) -> dict[str, str]:
        """The states of the events that are at rest now."""
        states = dict.fromkeys(self.letters(), "dead letter")
        now = datetime.now(UTC).replace(tzinfo=None)
        for key, retry in self.retries().items():
            if not retry.is_running and retry.next_at.replace(tzinfo=None) > now + _LONG_WAIT:
                states[key] = "waiting"
        with self.engine.connect() as connection:
            outcomes = dict(connection.execute(text("SELECT event_id, outcome FROM zzol_inbox_event")).all())
        for key, event_id in self.event_ids.items():
            if final := _FINAL_STATES.get(outcomes.get(event_id.bytes)):
                states[key] = final
        return states


def _key(channel: str) -> str:
    return channel.removeprefix("orders:")
