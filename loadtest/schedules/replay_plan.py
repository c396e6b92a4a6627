"""Generate a ``--replays`` schedule from a seed: an incident leaves dead letters, and an operator deals with them.

The database never loses commits in these schedules, because that would also undo the operator's actions.

- consumer arguments: ``unknown``, ``on_replay``, ``on_gap``, ``on_dead_letter``, ``max_attempts``
- failures: a handler that breaks and is fixed, an event that Redis rejects
- operator actions: replaying or discarding the oldest, newest or all dead letters in the outbox or consumer
- deploys: rolling back one or both processes to a release that doesn't know an event type and version
- faults: a process freezing or dying mid-replay, a Redis outage, restart or data loss
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import TypeVar

from loadtest.schedules.steps import (
    MAX_ATTEMPTS,
    Discard,
    EventKind,
    Freeze,
    Handler,
    Kill,
    Latency,
    LoseReply,
    Policies,
    Queue,
    Record,
    RedisFault,
    Replay,
    Role,
    Round,
    Run,
    Schedule,
    Selection,
    Start,
    Step,
    Thaw,
    Wait,
)

T = TypeVar("T")
_Scenes = dict[Callable[[], list[Step]], float]

_SCENES = 5
_WEBHOOK_SCENES = 2
_READERS = ("R", "S")
_CHANNELS = {"room:A": 6, "room:D": 3, "room": 1}
_KINDS: dict[EventKind, float] = {"old": 3, "new version": 1, "new type": 1}
_SELECTIONS: dict[Selection, float] = {"all": 2, "the oldest": 1, "the newest": 2}


def replay_schedule_of(seed: int) -> Schedule:
    """Return the seed's schedule. Every third seed uses a webhook instead of a handler."""
    planner = _WebhookPlanner if seed % 3 == 0 else _Planner
    return planner(random.Random(seed)).schedule()


class _Planner:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._has_poison = rng.random() < 0.5
        self._roles: dict[str, Role] = dict.fromkeys(_READERS, "reader")
        self._policies = Policies(
            unknown="leave" if rng.random() < 0.4 else "ack",
            on_replay="decline" if rng.random() < 0.4 else "apply",
            on_gap="wait" if rng.random() < 0.15 else "apply",
            on_dead_letter="block" if rng.random() < 0.15 else "skip",
            max_attempts=self._one_of({1: 3, 2: 1}),
        )

    def schedule(self) -> Schedule:
        scenes: _Scenes = {
            self._incident: 2,
            self._refused_event: 3 * self._has_poison,
            self._record: 1,
            self._operate_and_read: 3,
            self._interrupted_replay: 4,
            self._deploy: 2,
            self._fault: 1.5,
        }
        steps = [Start("S", "reader"), *self._incident(), *self._some_of(scenes, _SCENES)]
        return Schedule(tuple(steps), shards=self._one_of({1: 2, 2: 1}), readers=True, policies=self._policies)

    def _incident(self) -> list[Step]:
        """Break the handler for a while. Sometimes it is still broken when the operator replays the dead letters."""
        records = self._some_of({self._record: 1}, self._rng.randint(2, 3))
        attempts = self._some_of({self._read: 1}, 1 if self._policies.max_attempts == 1 else 4)
        fix = [Handler("is fixed")] if self._rng.random() < 0.85 else []
        return [Handler("breaks"), *records, Round(), *attempts, *fix]

    def _refused_event(self) -> list[Step]:
        """Make Redis reject an event until it becomes an outbox dead letter, then replay or discard dead letters."""
        record = Record("A", self._one_of(_CHANNELS), way="with poison", kind=self._one_of(_KINDS))
        attempt: list[Step] = [Wait(4), Run("W", "poller-lease"), Run("W", "poller"), *self._read()]
        meanwhile = self._some_of({self._record: 2, self._incident: 1}, self._rng.randint(0, 1))
        return [record, *attempt * MAX_ATTEMPTS, *meanwhile, Round(), *self._operate("outbox"), Round()]

    def _record(self) -> list[Step]:
        record = Record("A", self._one_of(_CHANNELS), self._one_of({1: 3, 2: 3, 3: 1}), kind=self._one_of(_KINDS))
        return [record, Run("A", "send"), Run("A", "mark")]

    def _read(self) -> list[Step]:
        """Run both readers after a one-second wait, which is how often a consumer polls for replays."""
        return [Wait(1), *(Run(name, "read") for name in self._rng.sample(_READERS, 2))]

    def _operate(self, queue: Queue = "consumer") -> list[Step]:
        if self._rng.random() < 0.25:
            return [Discard(queue, self._one_of(_SELECTIONS | {"all": 0.5}))]
        return [Replay(queue, self._one_of(_SELECTIONS))]

    def _operate_and_read(self) -> list[Step]:
        return [*self._operate(), *self._read()]

    def _interrupted_replay(self) -> list[Step]:
        """Interrupt one reader during or between replays, while the other keeps working."""
        name = self._rng.choice(_READERS)
        interruptions: dict[Step, float] = {
            Freeze(name, "replay", self._one_of({1: 3, 2: 1})): 5,
            Freeze(name, "read", self._rng.randint(1, 10)): 2,
            LoseReply(name, "read", self._rng.randint(1, 10)): 1,
        }
        replay = Replay("consumer", self._one_of(_SELECTIONS | {"all": 6}))
        meanwhile = self._some_of({self._record: 1, self._operate: 2, self._fault: 1}, self._rng.randint(0, 2))
        endings: dict[tuple[Step, ...], float] = {(Thaw(name),): 2, (Kill(name), Start(name, self._roles[name])): 1}
        return [replay, Wait(1), self._one_of(interruptions), *meanwhile, *self._read(), *self._one_of(endings)]

    def _deploy(self) -> list[Step]:
        """Roll one or both readers back to the old release, or upgrade them again."""
        names = self._rng.sample(_READERS, self._rng.randint(1, 2))
        role: Role = "old reader" if self._roles[names[0]] == "reader" else "reader"
        self._roles |= dict.fromkeys(names, role)
        return [*(Start(name, role) for name in names), *self._operate_and_read()]

    def _fault(self) -> list[Step]:
        # Avoid Redis data loss if there are poisoned events, because it would remove the keys that poison them.
        faults: dict[tuple[Step, ...], float] = {
            (RedisFault(0, "restarts"),): 1,
            (RedisFault(0, "goes down"), *self._operate_and_read(), RedisFault(0, "is up")): 1,
            (RedisFault(0, "comes back empty"), Round()): not self._has_poison,
            (RedisFault(0, "comes back as its copy"), Round()): not self._has_poison,
            (Wait(31), Round()): 1,
        }
        steps = self._one_of(faults)
        return list(steps)

    def _some_of(self, scenes: _Scenes, count: int) -> list[Step]:
        return [step for _ in range(count) for step in self._one_of(scenes)()]

    def _one_of(self, weights: Mapping[T, float]) -> T:
        return self._rng.choices(list(weights), list(weights.values()))[0]


class _WebhookPlanner(_Planner):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._has_poison = False
        self._policies = Policies(on_dead_letter=self._policies.on_dead_letter)

    def schedule(self) -> Schedule:
        scenes: _Scenes = {self._slow_requests: 3, self._incident: 1, self._interrupted_replay: 1, self._fault: 0.5}
        begin = [Start("S", "reader"), *self._read(), *self._incident(), *self._slow_requests()]
        return Schedule(
            (*begin, *self._some_of(scenes, _WEBHOOK_SCENES)),
            shards=self._one_of({1: 1, 2: 3, 3: 1}),
            readers=True,
            settings={"max_attempts": self._policies.max_attempts},
            policies=self._policies,
            webhook=True,
        )

    def _slow_requests(self) -> list[Step]:
        """Request a replay while live requests are in flight, or vice versa. A shard may change owner in between."""
        live = self._some_of({self._record: 1}, 2)
        replay: list[Step] = [Replay("consumer", self._one_of(_SELECTIONS | {"all": 6}))]
        first, second = self._rng.sample([live, replay], 2)
        meanwhile = self._some_of({self._restart: 2, self._fault: 1}, self._rng.randint(0, 1))
        latency = Latency(self._one_of({2: 1, 5: 2}))
        return [latency, *first, *self._read(), *meanwhile, *second, *self._read(), *self._read(), Latency(0)]

    def _restart(self) -> list[Step]:
        name = self._rng.choice(_READERS)
        crash = [Kill(name)] if self._rng.random() < 0.25 else []
        return [*crash, Start(name, "reader")]
