"""Generate small application programs, print them, and find the smaller programs that a failure is reduced to."""

import dataclasses
import random
from collections.abc import Iterator

LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
INSERTS_KEY = "INSERT INTO parent (amount) VALUES (1)"
SETS_KEY = "UPDATE counter SET n = LAST_INSERT_ID(n + 1) WHERE id = 1"
READS_KEY = "SELECT LAST_INSERT_ID()"
USES_KEY = "INSERT INTO child (parent_id) VALUES (LAST_INSERT_ID())"

_STATEMENTS = {
    INSERTS_KEY: 6,
    SETS_KEY: 1,
    READS_KEY: 4,
    USES_KEY: 4,
    "INSERT INTO parent (amount) VALUES (2), (3)": 1,
    "INSERT INTO parent (name) VALUES ('new') ON DUPLICATE KEY UPDATE amount = amount + 1": 1,
    "INSERT INTO parent (name) VALUES ('taken')": 1,
    "UPDATE parent SET amount = amount + 1 WHERE id > 0": 1,
    "DELETE FROM child WHERE id > 0": 1,
    "SELECT id, name, amount FROM parent ORDER BY id": 2,
    "SELECT @mine, @@sql_mode, @@time_zone, @@unique_checks, @@innodb_lock_wait_timeout": 1,
    "CALL two_results()": 1,
    "ROLLBACK TO SAVEPOINT missing": 1,
}
_DIAGNOSTICS = (
    ("INSERT IGNORE INTO parent (name) VALUES ('taken')", "SHOW WARNINGS"),
    ("INSERT IGNORE INTO parent (name) VALUES ('taken')", "SHOW COUNT(*) WARNINGS"),
    ("INSERT IGNORE INTO parent (name) VALUES ('taken')", "SELECT @@warning_count"),
    ("INSERT INTO parent (name) VALUES ('taken')", "SHOW ERRORS"),
    ("UPDATE parent SET amount = amount + 1 WHERE id > 0", "SELECT ROW_COUNT()"),
    ("SELECT SQL_CALC_FOUND_ROWS n FROM numbers ORDER BY n LIMIT 1", "SELECT FOUND_ROWS()"),
)
_SETTINGS = (
    "SET @mine = 7",
    "SET time_zone = '+05:00'",
    "SET sql_mode = ''",
    "SET sql_mode = 'ANSI,TRADITIONAL,NO_AUTO_VALUE_ON_ZERO'",
    "SET sql_mode = 'NO_BACKSLASH_ESCAPES'",
    "SET auto_increment_increment = 3",
    "SET unique_checks = 0, foreign_key_checks = 0",
    "SET innodb_lock_wait_timeout = 17",
    "SET wait_timeout = 7000",
    "SET sql_safe_updates = 1",
    "SET sql_select_limit = 1",
    "SET sql_auto_is_null = 1",
    "SET NAMES latin1",
)
_COMMITS = ("COMMIT", "START TRANSACTION", "DROP TABLE IF EXISTS nothing")
_CALLS = {
    ("record", "a"): 6,
    ("record", "b"): 2,
    ("record without a key",): 1,
    ("record_all",): 2,
    ("record with own ID", "a"): 2,
    ("record_now", "a"): 2,
    ("record_now", "b"): 1,
    ("timer",): 2,
    ("cancel timer",): 1,
    ("named timer",): 2,
    ("cancel named timer",): 1,
    ("block",): 1,
    ("unblock",): 1,
    ("position", "a"): 2,
}


@dataclasses.dataclass(frozen=True)
class Step:
    """One line of a program, with the lines nested in it. A program is still valid without any of its steps."""

    action: str
    arguments: tuple[str, ...] = ()
    body: tuple["Step", ...] = ()

    def lines(self) -> Iterator[str]:
        yield f"{self.action}: {' | '.join(self.arguments)}" if self.arguments else self.action
        for step in self.body:
            yield from (f"    {line}" for line in step.lines())

    def smaller(self) -> Iterator["Step"]:
        """Yield every copy that lacks one step, beginning with the outermost steps."""
        for index in range(len(self.body)):
            yield dataclasses.replace(self, body=self.body[:index] + self.body[index + 1 :])
        for index, step in enumerate(self.body):
            for replacement in step.smaller():
                yield dataclasses.replace(self, body=(*self.body[:index], replacement, *self.body[index + 1 :]))


def generate(seed: int, *, as_handlers: bool, may_set_pool_level: bool) -> Step:
    """Return a program that changes the pool's connections, and then runs up to three transactions."""
    return _Generator(seed, as_handlers).program(may_set_pool_level)


class _Generator:
    def __init__(self, seed: int, as_handlers: bool) -> None:
        self._random = random.Random(seed)
        self._as_handlers = as_handlers
        self._may_change_session = False

    def program(self, may_set_pool_level: bool) -> Step:
        settings = self._random.sample(_SETTINGS, self._random.choice([0, 0, 1, 2]))
        if self._random.random() < 0.4 and may_set_pool_level:
            settings.append(self._session_level())
        steps = [Step("on every connection", (sql,)) for sql in settings]
        steps += [self._transaction() for _ in range(self._random.randrange(3))]
        # The pool decides which connection a later transaction gets, so only the last one may change its session.
        self._may_change_session = True
        steps.append(self._transaction())
        if not self._as_handlers:
            return Step("program", (), tuple(steps))
        sharing = self._random.choice(["own transactions", "shared transactions"])
        load = self._random.choice(["busy", "idle"])
        channel = self._random.choice(["ASCII channel", "Korean channel"])
        return Step("program", (sharing, load, channel), tuple(steps))

    def _transaction(self) -> Step:
        body = self._steps(self._random.randint(2, 9), depth=0)
        if self._as_handlers:
            return Step("handler", (self._random.choice(["return", "return", "return", "raise", "reject"]),), body)
        ending = self._random.choice(["commit", "commit", "commit", "roll back"])
        interface = self._random.choice(["ORM", "ORM", "Core"])
        level = self._random.choice(LEVELS)
        ways = ["", "", f"SET TRANSACTION ISOLATION LEVEL {level}"]
        if self._may_change_session:
            ways += ["", self._session_level(), self._random.choice([level, level, "AUTOCOMMIT"])]
        way = self._random.choice(ways)
        return Step("transaction", (ending, interface, way) if way else (ending, interface), body)

    def _steps(self, count: int, depth: int) -> tuple[Step, ...]:
        return tuple(self._step(depth) for _ in range(count))

    def _step(self, depth: int) -> Step:
        # Each depth has its own savepoints, because rolling back to an outer one would destroy the nested block's.
        savepoint = f"{self._random.choice('st')}{depth}"
        may_end_transaction = depth == 0 and not self._as_handlers
        makers = {
            self._call: 14,
            self._statement: 14,
            self._diagnostics: 2,
            lambda: Step("add a row with the ORM"): 2,
            lambda: Step("probe the isolation level"): 2,
            lambda: Step("stream", (f"pause after {self._random.choice([0, 1, 3, 6])}",), self._calls()): 1.5,
            lambda: Step("read a procedure's results", (f"pause after {self._random.randrange(3)}",), self._calls()): 1,
            lambda: Step("savepoint", (savepoint,), self._steps(self._random.randrange(3), depth)): 2,
            lambda: Step("roll back to", (savepoint,)): 3,
            lambda: Step("release", (savepoint,)): 0.5,
            lambda: self._nested(depth + 1): 2 if depth < 2 else 0,
            lambda: Step("execute", (self._random.choice(_SETTINGS),)): 2 if self._may_change_session else 0,
            lambda: Step("in another database", (), self._calls()): 0 if self._as_handlers else 0.5,
            lambda: Step("commit with SQL", (self._random.choice(_COMMITS),)): 1 if may_end_transaction else 0,
            lambda: Step("roll back with SQL"): 0.5 if may_end_transaction else 0,
        }
        return self._choose(makers)()

    def _statement(self) -> Step:
        return Step(self._random.choice(["execute", "execute", "execute on a cursor"]), (self._choose(_STATEMENTS),))

    def _diagnostics(self) -> Step:
        calls = self._calls() if self._random.random() < 0.2 else ()
        return Step("execute and ask", self._random.choice(_DIAGNOSTICS), calls)

    def _nested(self, depth: int) -> Step:
        ending = self._random.choice(["commit", "roll back"])
        return Step("nested", (ending,), self._steps(self._random.randint(1, 4), depth))

    def _calls(self) -> tuple[Step, ...]:
        return tuple(self._call() for _ in range(self._random.randint(1, 2)))

    def _call(self) -> Step:
        return Step("relay", self._choose(_CALLS | {("snapshot",): 0 if self._as_handlers else 1.5}))

    def _session_level(self) -> str:
        return f"SET SESSION TRANSACTION ISOLATION LEVEL {self._random.choice(LEVELS)}"

    def _choose(self, weights: dict):
        return self._random.choices(list(weights), list(weights.values()))[0]
