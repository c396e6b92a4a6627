"""Run the steps of a transaction, and note what the application sees and what the relay should have stored."""

import dataclasses
import inspect
import itertools
import uuid
from contextlib import suppress
from datetime import timedelta

from sqlalchemy.util import await_only

from tests.support.random_programs.programs import INSERTS_KEY, READS_KEY, SETS_KEY, USES_KEY
from zzol_relay import ConfigurationError, Event, InvalidEventError, RecordingError

# The only differences that are excused. Each is the subject of a row in the manual's list.
EARLIER_KEY = "`LAST_INSERT_ID()` from an earlier transaction"
DIAGNOSTICS = "`ROW_COUNT()`, `FOUND_ROWS()` and warnings"
POSITION = "The isolation level after `position()`"
MYSQLCLIENT_STREAM = "A streamed result after a refused call, with mysqlclient"
EXCUSES = (EARLIER_KEY, DIAGNOSTICS, POSITION, MYSQLCLIENT_STREAM)

KEYS_PER_RUN = 1200
"""Each run has its own range of generated keys, because resetting a table's counter is slow."""
_LATER = timedelta(days=1)
_SELECT_LEVEL = "SELECT /*M! @@SESSION.tx_isolation */ /*!80000 @@SESSION.transaction_isolation */"


class RollbackError(Exception):
    """Raised by a program to roll back its transaction or nested block."""


class WrongCallError(Exception):
    """A relay call failed, was refused without a reason, or returned the wrong value."""


@dataclasses.dataclass(frozen=True)
class Observation:
    subject: str
    value: object
    excuse: str | None = None


@dataclasses.dataclass(frozen=True)
class Stored:
    """What the relay should have in its tables. An event's data is the number that identifies it."""

    events: tuple[tuple[str, int], ...] = ()
    timers: tuple[tuple[uuid.UUID, int], ...] = ()
    named_timer: int | None = None
    is_blocked: bool = False
    has_own_id: bool = False


def resolved(value):
    """Wait for the result of an async call. With an async driver, programs run in SQLAlchemy's greenlet."""

    async def wait():
        return await value

    return await_only(wait()) if inspect.isawaitable(value) else value


def send(driver, sql):
    """Run a statement on a driver's connection, and return its result."""
    cursor = resolved(driver.cursor())
    try:
        resolved(cursor.execute(sql))
        return result_of(cursor)
    finally:
        resolved(cursor.close())


def result_of(cursor):
    if cursor.description:
        return [tuple(row) for row in resolved(cursor.fetchall())]
    return {"rowcount": cursor.rowcount, "lastrowid": cursor.lastrowid}


class Run:
    """One run of a program. ``number`` gives it its own channels, user and keys."""

    def __init__(self, number, *, with_calls, other_connection):
        self.with_calls = with_calls
        self.other_connection = other_connection
        self.name = f"run{number}"
        self.first_key = 6_000_000 + number * KEYS_PER_RUN
        self.own_id = uuid.uuid4()
        self.numbers = itertools.count(1)
        self.observations = []
        self.committed = Stored()

    def note(self, subject, value, excuse=None):
        self.observations.append(Observation(subject, self._with_relative_keys(value), excuse))

    def _with_relative_keys(self, value):
        if isinstance(value, dict):
            return {name: self._with_relative_keys(each) for name, each in value.items()}
        if isinstance(value, list | tuple):
            return [self._with_relative_keys(each) for each in value]
        if isinstance(value, int) and 0 <= value - self.first_key < KEYS_PER_RUN:
            return f"key {value - self.first_key}"
        return value


class Execution:
    """Runs the steps of one transaction on ``client``, a transaction from ``applications``."""

    def __init__(self, run, client, *, has_own_level=False):
        self.stored = run.committed
        self._run = run
        self._client = client
        self._has_own_level = has_own_level
        self._savepoints = []
        self._steps_begun = 0
        self._has_key = False
        self._is_reading = False
        self._has_called = False
        self._has_position = False
        """Whether a call of ``position()`` may have set the isolation level."""
        self._actions = {
            "execute": self._execute,
            "execute on a cursor": self._execute_on_cursor,
            "execute and ask": self._execute_and_ask,
            "add a row with the ORM": self._add,
            "probe the isolation level": self._probe,
            "stream": self._stream,
            "read a procedure's results": self._read_results,
            "in another database": self._in_another_database,
            "savepoint": self._savepoint,
            "roll back to": self._roll_back_to,
            "release": self._release,
            "nested": self._nested,
            "commit with SQL": self._commit,
            "roll back with SQL": self._roll_back,
            "relay": self._call_relay,
        }

    def perform(self, steps):
        for step in steps:
            self._steps_begun += 1
            self._actions[step.action](step)

    def _observe(self, subject, function, *arguments, excuse=None):
        """Note the function's result, or the error number if the database reports one."""
        try:
            value = function(*arguments)
        except self._client.errors as error:
            value = f"error {getattr(error, 'orig', error).args[0]}"
        self._run.note(subject, value, excuse)
        return value

    def _execute(self, step, execute=None):
        (sql,) = step.arguments
        if sql == USES_KEY and not self._has_key:
            return
        excuse = EARLIER_KEY if sql == READS_KEY and not self._has_key else None
        self._observe(sql, execute or self._client.execute, sql, excuse=excuse)
        self._has_key |= sql in (INSERTS_KEY, SETS_KEY)

    def _execute_on_cursor(self, step):
        self._execute(step, lambda sql: send(self._client.driver, sql))

    def _execute_and_ask(self, step):
        sql, question = step.arguments
        self._observe(sql, self._client.execute, sql)
        self._has_called = False
        self.perform(step.body)
        self._observe(question, self._client.execute, question, excuse=DIAGNOSTICS if self._has_called else None)

    def _add(self, step):
        self._observe("the new row's key", self._client.add)
        self._has_key = True

    def _probe(self, step):
        """Read a row twice, and let another connection try to change it in between."""
        read = "SELECT n FROM probe WHERE id = 1"
        before = self._client.execute(read)
        is_locked = not self._run.other_connection.change_probe()
        has_changed = self._client.execute(read) != before
        excuse = POSITION if self._has_position else None
        self._run.note("whether a read locks its row", is_locked, excuse if self._has_own_level else None)
        self._run.note("whether a read sees a later commit", has_changed, excuse)

    def _stream(self, step):
        # The exception that MYSQLCLIENT_STREAM names would end the transaction, leaving nothing to compare.
        calls = () if type(self._client.driver).__module__.startswith("MySQLdb") else step.body
        with self._client.stream("SELECT n FROM numbers ORDER BY n LIMIT 6") as rows:
            first = [row[0] for row in itertools.islice(rows, _pause(step))]
            self._perform_while_reading(calls)
            self._observe("the streamed rows", lambda: first + [row[0] for row in rows])

    def _read_results(self, step):
        cursor = resolved(self._client.driver.cursor())
        resolved(cursor.execute("CALL two_results()"))

        def results():
            yield result_of(cursor)
            while resolved(cursor.nextset()):
                yield result_of(cursor) if cursor.description else None

        remaining = results()
        first = list(itertools.islice(remaining, _pause(step)))
        self._perform_while_reading(step.body)
        self._observe("the procedure's results", lambda: first + list(remaining))
        resolved(cursor.close())

    def _perform_while_reading(self, steps):
        self._is_reading = True
        self.perform(steps)
        self._is_reading = False

    def _in_another_database(self, step):
        ((database,),) = self._client.execute("SELECT DATABASE()")
        self._client.execute("USE information_schema")
        try:
            self.perform(step.body)
            self._observe("the current database", self._client.execute, "SELECT DATABASE()")
        finally:
            self._client.execute(f"USE {database}")

    def _savepoint(self, step):
        (name,) = step.arguments
        if not self._client.is_autocommit:
            self._client.execute(f"SAVEPOINT {name}")
            self._savepoints = [each for each in self._savepoints if each[0] != name] + [(name, self.stored)]
        self.perform(step.body)

    def _roll_back_to(self, step):
        for index, (name, stored) in enumerate(self._savepoints):
            if (name,) == step.arguments:
                self._client.execute(f"ROLLBACK TO SAVEPOINT {name}")
                self.stored = stored
                del self._savepoints[index + 1 :]

    def _release(self, step):
        for index, (name, _) in enumerate(self._savepoints):
            if (name,) == step.arguments:
                self._client.execute(f"RELEASE SAVEPOINT {name}")
                del self._savepoints[index:]

    def _nested(self, step):
        if self._client.is_autocommit:
            return
        stored = self.stored
        savepoints = self._savepoints.copy()
        with suppress(RollbackError), self._client.nested():
            self.perform(step.body)
            if step.arguments == ("roll back",):
                self.stored = stored
                raise RollbackError
        self._savepoints = savepoints

    def _commit(self, step):
        self._end_with(*step.arguments)
        self._run.committed = self.stored

    def _roll_back(self, step):
        self._end_with("ROLLBACK")
        self.stored = self._run.committed

    def _end_with(self, sql):
        if not self._client.is_autocommit:
            self._observe(sql, self._client.execute, sql)
            self._savepoints = []
            self._has_key = False

    def _call_relay(self, step):
        if not self._run.with_calls:
            return
        name, *arguments = step.arguments
        # Even a call that is refused may have run a query to find that out.
        self._has_called |= name != "snapshot"
        try:
            self.stored = _Calls(self._run, self._client, self.stored).make(name, *arguments)
            self._has_position |= name == "position" and (self._client.is_django or self._position_sets_level())
        except (RecordingError, InvalidEventError, ConfigurationError) as error:
            # Such a call must have changed nothing, so it leaves ``stored`` as it is.
            if not self._may_refuse(name):
                raise WrongCallError(f"{name} was refused: {error}") from error

    def _may_refuse(self, name):
        if name == "snapshot":
            return False
        if self._is_reading or self._client.is_autocommit:
            return True
        if name == "position":
            # The channel may have an event without a sequence number, or it may be too late to set the level.
            if self._client.is_django:
                is_too_late = self._steps_begun > 1 or self._client.is_handler
            else:
                is_too_late = self._steps_begun > 1 and self._position_sets_level()
            return is_too_late or self.stored.events != self._run.committed.events
        return name == "record with own ID" and self.stored.has_own_id

    def _position_sets_level(self):
        """With SQLAlchemy, it does so outside handlers, if the session's level is below REPEATABLE READ."""
        return not self._client.is_handler and "READ-" in str(self._client.execute(_SELECT_LEVEL))


def _pause(step):
    return int(step.arguments[0].removeprefix("pause after "))


class _Calls:
    """Makes one relay call, and returns what the relay should have stored after it."""

    def __init__(self, run, client, stored):
        self._run = run
        self._call = client.call
        self._stored = stored
        self._number = next(run.numbers)

    def make(self, name, *arguments):
        changes = getattr(self, "_" + name.lower().replace(" ", "_"))(*arguments)
        return dataclasses.replace(self._stored, **changes)

    def _channel(self, key):
        return f"room:{self._run.name}{key}"

    def _with_events(self, *events):
        return {"events": self._stored.events + tuple((event.channel, event.data) for event in events)}

    def _event(self, key, **fields):
        return Event(self._channel(key), "moved", next(self._run.numbers), **fields)

    def _record(self, key):
        return self._with_events(self._call("record", self._event(key)))

    def _record_without_a_key(self):
        return self._with_events(self._call("record", "room", "moved", self._number))

    def _record_all(self):
        return self._with_events(*self._call("record_all", [self._event(key) for key in "aba"]))

    def _record_with_own_id(self, key):
        event = self._call("record", self._event(key, event_id=self._run.own_id))
        if self._stored.has_own_id:
            raise WrongCallError("an event ID was accepted twice")
        return self._with_events(event) | {"has_own_id": True}

    def _record_now(self, key):
        event = self._call("record_now", self._event(key))
        earlier = [channel for channel, _ in self._stored.events if channel == event.channel]
        _expect("record_now's sequence number", event.sequence, len(earlier) + 1)
        return self._with_events(event)

    def _timer(self):
        event = self._call("record", self._event("timers"), at=_LATER)
        return {"timers": (*self._stored.timers, (event.event_id, event.data))}

    def _cancel_timer(self):
        timers = self._stored.timers
        event_id = timers[-1][0] if timers else uuid.uuid4()
        _expect("cancel's result", self._call("cancel", event_id), bool(timers))
        return {"timers": timers[:-1]}

    def _named_timer(self):
        return {"named_timer": self._call("record", self._event("timers"), at=_LATER, name="turn").data}

    def _cancel_named_timer(self):
        was_waiting = self._call("cancel", channel=self._channel("timers"), name="turn")
        _expect("cancel's result", was_waiting, self._stored.named_timer is not None)
        return {"named_timer": None}

    def _block(self):
        self._call("block", self._run.name)
        return {"is_blocked": True}

    def _unblock(self):
        self._call("unblock", self._run.name)
        return {"is_blocked": False}

    def _position(self, key):
        position = self._call("position", self._channel(key))
        events = [channel for channel, _ in self._stored.events if channel == self._channel(key)]
        _expect("position's offset", position.offset, len(events))
        return {}

    def _snapshot(self):
        self._call("snapshot", self._channel("a"))
        return {}


def _expect(subject, value, expected):
    if value != expected:
        raise WrongCallError(f"{subject} is {value!r} instead of {expected!r}")
