"""Run each program without and with the relay, compare the runs, and reduce a program whose runs differ."""

import functools
import itertools
import json
import os
import traceback
from collections import defaultdict
from contextlib import suppress

import pymysql
import pytest

from tests.support.random_programs.execution import Execution, RollbackError, Run, WrongCallError, send
from tests.support.random_programs.programs import generate
from tests.support.selection import seeds
from zzol_relay import RejectedError
from zzol_relay.consumers.sql import kept_connections

_SCHEMA = (
    "CREATE TABLE parent (id INT PRIMARY KEY AUTO_INCREMENT, name CHAR(8) UNIQUE, amount INT DEFAULT 0)",
    "CREATE TABLE child (id INT PRIMARY KEY AUTO_INCREMENT, parent_id BIGINT)",
    "CREATE TABLE counter (id INT PRIMARY KEY, n INT)",
    "CREATE TABLE probe (id INT PRIMARY KEY, n INT)",
    "CREATE TABLE numbers (n INT PRIMARY KEY)",
    "CREATE TABLE work (id SERIAL, run CHAR(12), KEY (run))",
    "INSERT INTO counter VALUES (1, 0)",
    "INSERT INTO probe VALUES (1, 0)",
    "INSERT INTO numbers VALUES (1), (2), (3), (4), (5), (6)",
    "CREATE PROCEDURE two_results() BEGIN SELECT 'first'; SELECT n FROM numbers ORDER BY n LIMIT 6; END",
)
_VARIABLES = (
    "autocommit", "auto_increment_increment", "character_set_client", "character_set_results", "collation_connection",
    "foreign_key_checks", "idle_transaction_timeout", "idle_write_transaction_timeout", "innodb_lock_wait_timeout",
    "innodb_snapshot_isolation", "lock_wait_timeout", "sql_auto_is_null", "sql_mode", "sql_safe_updates",
    "sql_select_limit", "time_zone", "transaction_isolation", "tx_isolation", "unique_checks", "wait_timeout",
)  # fmt: skip
"""The session variables that are compared, as far as the server has them."""
_NEVER = 10**9
_WORK_PER_TRANSACTION = 2
_run_numbers = itertools.count(1)


def cases(setups, *parameters, usual_seeds, marks=()):
    """Deal out the seeds in ``TEST_SEEDS``, or else the usual ones, and return a test case for each setup.

    A seed always gets the same setup. Seeds share a test, because starting a relay takes longer than a program.
    """
    dealt = defaultdict(list)
    for seed in seeds(()) if os.environ.get("TEST_SEEDS") else usual_seeds:
        dealt[seed % len(setups)].append(seed)
    return [
        pytest.param(
            *parameters, setups[index], dealt[index], id="-".join([*parameters, setups[index].name]), marks=marks
        )
        for index in sorted(dealt)
    ]


class OtherConnection:
    """Prepares and reads the tables, apart from the application and its pool."""

    def __init__(self, url):
        arguments = url.translate_connect_args(username="user")
        self._connection = pymysql.connect(**arguments, autocommit=True, read_timeout=20)
        for statement in _SCHEMA:
            self.send(statement)
        known = {name for name, _ in self.send("SHOW VARIABLES")}
        self.variables = [name for name in _VARIABLES if name in known]

    def close(self):
        self._connection.close()

    def send(self, sql):
        return send(self._connection, sql)

    def change_probe(self):
        """Change the row in ``probe``, and return False if it is locked."""
        try:
            self.send("SELECT n FROM probe WHERE id = 1 FOR UPDATE NOWAIT")
        except pymysql.OperationalError:
            return False
        self.send("UPDATE probe SET n = n + 1 WHERE id = 1")
        return True


class Comparison:
    """Checks programs on one application."""

    def __init__(self, application, other_connection, monkeypatch):
        self._application = application
        self._other = other_connection
        self._monkeypatch = monkeypatch
        self._state = [f"@@SESSION.{name}" for name in other_connection.variables] + ["@mine"]
        self._defaults = {}

    def check(self, numbers, *, as_handlers):
        """Fail with the seed and the reduced program if the relay makes a difference for one of these seeds."""
        setup = self._application.setup
        compare = self._compare_handlers if as_handlers else self._compare_requests
        for seed in numbers:
            program = generate(seed, as_handlers=as_handlers, may_set_pool_level=setup.may_set_pool_level)
            if difference := compare(program):
                program, difference = _reduced(program, difference, compare)
                listing = "\n".join(program.lines())
                pytest.fail(f"TEST_SEEDS={seed}, with {setup.name}\n\n{listing}\n\n{difference}", pytrace=False)

    def _compare_requests(self, program):
        self._keep_connections(True)
        variants = {
            "with relay calls": {"with_calls": True},
            "beside a busy consumer": {"with_calls": False, "beside_consumer": True},
            "with relay calls, beside a busy consumer": {"with_calls": True, "beside_consumer": True},
        }
        return self._compare(program, self._run_requests, variants)

    def _compare_handlers(self, program):
        self._keep_connections("busy" in program.arguments)
        variants = {"as handlers": {"with_calls": False}, "as handlers, with relay calls": {"with_calls": True}}
        return self._compare(program, self._run_handlers, variants)

    def _keep_connections(self, keeps):
        """Make the consumers treat their first event as a sign of load, or no number of events."""
        self._monkeypatch.setattr(kept_connections, "_BUSY_TRANSACTIONS", -_NEVER if keeps else _NEVER)

    def _compare(self, program, perform, variants):
        expected = self._run(program, self._run_requests, with_calls=False).observations
        for variant, options in variants.items():
            try:
                run = self._run(program, perform, **options)
            except Exception as error:
                return f"{variant}: {_described(error)}"
            if difference := _first_difference(expected, run.observations) or self._wrong_in_relay_tables(run):
                return f"{variant}: {difference}"
        return None

    def _run(self, program, perform, *, with_calls, **options):
        run = Run(next(_run_numbers), with_calls=with_calls, other_connection=self._other)
        self._reset_tables(run)
        self._prepare_pool(program)
        try:
            perform(run, program, **options)
        finally:
            self._application.consumers.wait()
        for table in ("parent", "child", "counter"):
            run.note(f"the table {table}", self._other.send(f"SELECT * FROM {table} ORDER BY id"))
        if self._application.consumers_share_pool or not program.arguments:
            self._note_pool(run)
        return run

    def _run_requests(self, run, program, *, beside_consumer=False):
        def work(client):
            client.execute(f"INSERT INTO work (run) VALUES ('{run.name}')")

        transactions = _transactions(program)
        for index, step in enumerate(transactions):
            if beside_consumer:
                handlers = [work] * _WORK_PER_TRANSACTION
                self._application.consumers.submit("own transactions", f"{run.name}-{index}", handlers)
            with suppress(RollbackError):
                if step.action == "handler":
                    self._run_like_handler(run, step)
                else:
                    self._run_transaction(run, step)
        if beside_consumer:
            self._application.consumers.wait()
            ((done,),) = self._other.send(f"SELECT COUNT(*) FROM work WHERE run = '{run.name}'")
            assert done == len(transactions) * _WORK_PER_TRANSACTION, f"the consumer has written {done} rows"

    def _run_transaction(self, run, step):
        ending, interface, way = (*step.arguments, None)[:3]
        is_sql = way is not None and way.startswith("SET")
        with self._application.transaction(interface, None if is_sql else way) as client:
            if is_sql:
                client.execute(way)
            execution = Execution(run, client, has_own_level=is_sql and "SESSION" not in way)
            execution.perform(step.body)
            if ending != "commit":
                raise RollbackError
        run.committed = execution.stored

    def _run_like_handler(self, run, step):
        with self._application.transaction("ORM") as client:
            client.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            client.execute("START TRANSACTION")
            client.is_autocommit = False
            Execution(run, client).perform(step.body)
            if step.arguments != ("return",):
                raise RollbackError

    def _run_handlers(self, run, program):
        errors = []

        def handle(step, client):
            execution = Execution(run, client)
            try:
                if not self._application.consumers_share_pool:
                    # The consumer owns this connection, and with it the isolation level and autocommit.
                    for statement in self._preparation(program, with_level=False):
                        client.execute(statement)
                execution.perform(step.body)
            except Exception as error:
                errors.append(error)
                raise
            if step.arguments != ("return",):
                raise RejectedError("on purpose") if step.arguments == ("reject",) else RollbackError
            run.committed = execution.stored

        handlers = [functools.partial(handle, step) for step in _transactions(program)]
        key = f"방{run.name}" if "Korean channel" in program.arguments else run.name
        self._application.consumers.submit(program.arguments[0], key, handlers)
        self._application.consumers.wait()
        if errors:
            raise errors[0]

    def _reset_tables(self, run):
        for statement in (
            "BEGIN",
            "DELETE FROM parent",
            "DELETE FROM child",
            f"INSERT INTO parent (id, name) VALUES ({run.first_key}, 'taken')",
            f"INSERT INTO child (id) VALUES ({run.first_key + 600})",
            "UPDATE counter SET n = 1000",
            "COMMIT",
        ):
            self._other.send(statement)
        ((self._last_event,),) = self._other.send("SELECT COALESCE(MAX(id), 0) FROM zzol_outbox_event")

    def _prepare_pool(self, program):
        with self._application.connections() as drivers:
            if not self._defaults:
                (values,) = send(drivers[0], f"SELECT {', '.join(self._state)}")
                self._defaults = dict(zip(self._state, values, strict=True))
            for driver, statement in itertools.product(drivers, self._preparation(program)):
                send(driver, statement)

    def _preparation(self, program, *, with_level=True):
        """Return the statements that undo an earlier program's settings, and apply this one's."""
        assignments = [
            f"{name} = {'NULL' if value is None else repr(value)}"
            for name, value in self._defaults.items()
            if with_level or not name.endswith(("tx_isolation", "transaction_isolation", "autocommit"))
        ]
        settings = [step.arguments[0] for step in program.body if step.action == "on every connection"]
        return [f"SET {', '.join(assignments)}", *(sql for sql in settings if with_level or "ISOLATION" not in sql)]

    def _note_pool(self, run):
        names = [*self._state, "DATABASE()"]
        columns = ", ".join(f"QUOTE(CAST({name} AS BINARY))" for name in names)
        with self._application.connections() as drivers:
            # The drivers read one column much faster than twenty.
            query = f"SELECT CONCAT_WS('|', {columns})"
            rows = [_text(send(driver, query)[0][0]).split("|") for driver in drivers]
        # Ignore the connections' order, because the program may have got any of them.
        for name, values in zip(names, zip(*rows, strict=True), strict=True):
            run.note(f"{name} of the pool's connections", sorted(values))

    def _wrong_in_relay_tables(self, run):
        if not run.with_calls:
            return None
        stored = run.committed
        events = self._other.send(
            f"SELECT channel, payload FROM zzol_outbox_event WHERE id > {self._last_event} ORDER BY sequence, id"
        )
        waiting = self._other.send(
            "SELECT payload FROM zzol_outbox_scheduled"
            f" WHERE ended_at IS NULL AND channel RLIKE '^room:{run.name}[a-z]'"
        )
        blocks = self._other.send(
            f"SELECT 1 FROM zzol_relay_block WHERE user_id = '{run.name}' AND ends_at > NOW() + INTERVAL 2 DAY"
        )
        timers = [number for _, number in stored.timers] + [stored.named_timer] * (stored.named_timer is not None)
        found_and_expected = {
            "the outbox": (_by_channel((name, json.loads(data)) for name, data in events), _by_channel(stored.events)),
            "the timers": (sorted(json.loads(data) for (data,) in waiting), sorted(timers)),
            "the block": (bool(blocks), stored.is_blocked),
        }
        for subject, (found, expected) in found_and_expected.items():
            if found != expected:
                return f"{subject}\n    expected: {expected}\n    found:    {found}"
        return None


def _transactions(program):
    return [step for step in program.body if step.action != "on every connection"]


def _text(value):
    return value.decode() if isinstance(value, bytes) else value


def _by_channel(events):
    numbers = defaultdict(list)
    for channel, number in events:
        numbers[_text(channel)].append(number)
    return dict(numbers)


def _first_difference(expected, found):
    for plain, other in itertools.zip_longest(expected, found):
        if plain is None or other is None or plain.subject != other.subject:
            return f"the runs took different steps\n    without the relay: {plain}\n    with the relay:    {other}"
        if plain.value != other.value and other.excuse is None:
            return f"{plain.subject}\n    without the relay: {plain.value}\n    with the relay:    {other.value}"
    return None


def _described(error):
    return str(error) if isinstance(error, WrongCallError) else "".join(traceback.format_exception(error, limit=-4))


def _reduced(program, difference, compare):
    """Remove steps for as long as the program still shows a difference."""
    while True:
        for smaller in program.smaller():
            if still := compare(smaller):
                program = smaller
                difference = still
                break
        else:
            return program, difference
