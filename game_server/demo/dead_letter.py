"""The dead letter act: the consumer fails to save a minigame result, which is replayed once the cause is removed.

The failure is real, and the game has no special code for it. A database trigger rejects the standings of one room's
first minigame. By then the handler has already inserted the minigame's row, so each attempt has to be rolled back.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import uuid
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from sqlalchemy import Engine, func, select
from sqlalchemy.exc import SQLAlchemyError

from game_server.demo.bot_runner import BotRunner
from game_server.demo.bots import Bot, RefusedError
from game_server.demo.evidence import read_rows
from game_server.rules.events import deterministic_id
from game_server.streams import RESULTS
from game_server.tables import MinigameRow, RoomRow, StandingRow
from zzol_relay import ConsumerDeadLetter, DeadLetterFilter, Relay, RelayError

__all__ = ["SHORT_RETRIES", "ActError", "DeadLetterAct", "Outcome"]

SHORT_RETRIES = {"ZZOL_RETRY_DELAY": "0.05", "ZZOL_RETRY_DELAY_MAX": "0.2"}
"""With these settings, the consumer uses up its ten attempts in under two seconds instead of three minutes."""

_TRIGGER = "demo_reject_result"
_CAUSE = "rejected by the demo trigger"
_MINIGAME = 1
_STEP_TIMEOUT = 30.0
_POLL_INTERVAL = 0.1


class ActError(Exception):
    """A step of the act failed."""


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """Whether the result became a dead letter and was then saved exactly once. If not, ``problem`` says why."""

    ok: bool
    problem: str | None = None


class _Saved(NamedTuple):
    """The number of rows saved for the minigame result, by table."""

    results: int
    standings: int
    events: int

    def __str__(self) -> str:
        return f"result rows: {self.results}, player scores: {self.standings}, outbox events: {self.events}"


@dataclasses.dataclass(frozen=True, slots=True)
class DeadLetterAct:
    """Causes and replays dead letters. The game servers run the consumer, so ``relay`` needn't be started."""

    engine: Engine
    relay: Relay
    runner: BotRunner

    async def perform(self, say: Callable[[str], None]) -> Outcome:
        """Cause a dead letter, replay it and check the database. Calls ``say`` with a line for each step."""
        try:
            host, letter = await self._cause(say, rounds=2)
            await self._replay(say, host, letter)
        except ActError as error:
            return Outcome(ok=False, problem=str(error))
        return Outcome(ok=True)

    async def leave_one(self) -> str:
        """Create a dead letter that the user can replay successfully, and return its room's join code.

        Raise ``ActError`` if a step fails.
        """
        host, _ = await self._cause(lambda line: None, rounds=1)
        await self.runner.finish(_STEP_TIMEOUT)
        return host.code

    async def _cause(self, say: Callable[[str], None], rounds: int) -> tuple[Bot, ConsumerDeadLetter]:
        async with _step("open a room"):
            host = await self.runner.add_host()
            guest = await self.runner.add_guest(host.code)
        async with _step("cause a dead letter"), self._rejecting(host.code):
            say(f"1. A database trigger now rejects the first game result in room {host.code}.")
            self.runner.play(host, [guest], rounds)
            letter = await self._wait_for_letter(host.code)
            say(f"2. After {letter.deliveries} failed attempts to save it, the result becomes a dead letter.")
            saved = await asyncio.to_thread(self._count_saved, host.code)
        if _CAUSE not in (letter.last_error or ""):
            raise ActError(f"saving the result failed, but not because of the demo's trigger: {letter.last_error}")
        if any(saved):
            raise ActError(f"the failed attempts left rows behind ({saved})")
        say("   Every attempt was rolled back, so nothing is half saved.")
        return host, letter

    async def _replay(self, say: Callable[[str], None], host: Bot, letter: ConsumerDeadLetter) -> None:
        say("3. The demo removes the trigger and replays (retries) the dead letter.")
        async with _step("replay the dead letter"):
            await asyncio.to_thread(self.relay.consumer_dead_letters.replay, [letter.id], actor="demo")
            await host.until(lambda room: any(each["recorded"] for each in room["results"][:1]), _STEP_TIMEOUT)
            saved = await asyncio.to_thread(self._count_saved, host.code)
        if saved != _Saved(results=1, standings=len(host.room["players"]), events=1):
            raise ActError(f"the replayed result was not saved exactly once ({saved})")
        say("4. The result is saved exactly once.")
        say(f"   The database has 1 result row, {saved.standings} player scores and 1 outbox event for it.")

    async def _wait_for_letter(self, code: str) -> ConsumerDeadLetter:
        wanted = DeadLetterFilter(channel=f"{RESULTS}:{code}")
        while True:
            letters = await asyncio.to_thread(self.relay.consumer_dead_letters.list, wanted)
            if letters:
                return letters[0]
            await asyncio.sleep(_POLL_INTERVAL)

    @contextlib.asynccontextmanager
    async def _rejecting(self, code: str) -> AsyncIterator[None]:
        room = await asyncio.to_thread(self._room_id, code)
        # Triggers can't have bound parameters. Parsing the room ID as a UUID makes it safe to interpolate.
        condition = f"NEW.room = '{uuid.UUID(room)}' AND NEW.number = {_MINIGAME}"
        if self.engine.dialect.name == "sqlite":
            body = f"WHEN {condition} BEGIN SELECT RAISE(ABORT, '{_CAUSE}'); END"
        else:
            body = f"IF {condition} THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{_CAUSE}'; END IF"
        create = f"CREATE TRIGGER {_TRIGGER} BEFORE INSERT ON game_standing FOR EACH ROW {body}"
        await asyncio.to_thread(self._execute, create)
        try:
            yield
        finally:
            await asyncio.to_thread(self._execute, f"DROP TRIGGER {_TRIGGER}")

    def _execute(self, statement: str) -> None:
        with self.engine.begin() as connection:
            connection.exec_driver_sql(statement)

    def _room_id(self, code: str) -> str:
        with self.engine.connect() as connection:
            return connection.scalars(select(RoomRow.id).filter_by(code=code)).one()

    def _count_saved(self, code: str) -> _Saved:
        room = self._room_id(code)
        count = select(func.count())
        with self.engine.connect() as connection:
            results = connection.scalars(count.select_from(MinigameRow).filter_by(room=room, number=_MINIGAME)).one()
            standings = connection.scalars(count.select_from(StandingRow).filter_by(room=room, number=_MINIGAME)).one()
        event_id = str(deterministic_id(room, "recorded", _MINIGAME))
        events = sum(row.event_id == event_id for row in read_rows(self.engine).outbox)
        return _Saved(results, standings, events)


@contextlib.asynccontextmanager
async def _step(goal: str) -> AsyncIterator[None]:
    """Limit a step's duration, and turn its failure into an ``ActError``."""
    try:
        async with asyncio.timeout(_STEP_TIMEOUT):
            yield
    except TimeoutError:
        raise ActError(f"could not {goal} within {_STEP_TIMEOUT:g} s") from None
    except (OSError, RefusedError, RelayError, SQLAlchemyError) as error:
        raise ActError(f"could not {goal}: {error}") from error
