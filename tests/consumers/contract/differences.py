"""Every exception to the rules. docs/reference/consumer-reference.md has the same table."""

import dataclasses

from tests.consumers.contract.kinds import (
    ASYNC_CONSUMER,
    CONSUMERS,
    DEF_CONSUMERS,
    DEF_TASKS,
    IN_DJANGO_TESTS,
    KINDS,
    WEBHOOK,
    Kind,
)
from tests.consumers.contract.ways import REPLAY, WAYS, Way


@dataclasses.dataclass(frozen=True)
class Difference:
    """``who`` names the ``kinds`` and ``ways`` for which ``behavior`` replaces ``rule``."""

    rule: str
    who: str
    behavior: str
    reason: str
    kinds: tuple[Kind, ...] = KINDS
    ways: tuple[Way, ...] = WAYS

    def applies(self, kind: Kind, way: Way) -> bool:
        return kind in self.kinds and way in self.ways


ONE_ATTEMPT = Difference(
    rule="A failed event is retried after a backoff.",
    who="Replays",
    behavior="The event becomes a dead letter again at once.",
    reason="It has used up its attempts.",
    ways=(REPLAY,),
)
FREE_OUTAGES = Difference(
    rule="Every error uses an attempt.",
    who="Consumers",
    behavior="Outages, missing tables, paused streams and a few deadlocks use none.",
    reason="A rollback undoes the handler, but nothing undoes a task's call.",
    kinds=CONSUMERS,
)
STATUS_CODES = Difference(
    rule="Exceptions decide what happens, and their tracebacks are stored.",
    who="Webhooks",
    behavior="Status codes decide. 503 acts like `RetryLater`, and none like `GiveUp` or `RejectedError`.",
    reason="Your code runs in another process.",
    kinds=(WEBHOOK,),
)
REPEATS_UNRECORDED = Difference(
    rule="If a success can't be recorded, only the record is repeated.",
    who="Consumers and webhooks",
    behavior="The handler or the request may be repeated too.",
    reason="The handler was rolled back, and a backend skips duplicates.",
    kinds=(*CONSUMERS, WEBHOOK),
)
NO_SUSPECTS = Difference(
    rule="After [crashes](#crashes), events run one at a time.",
    who="Webhooks",
    behavior="Requests still run concurrently.",
    reason="Your code can't crash the relay's process.",
    kinds=(WEBHOOK,),
)
NO_RATE = Difference(
    rule="`rate` limits the calls.",
    who="Consumers",
    behavior="They have no `rate`.",
    reason="Calls to other services belong in a task.",
    kinds=CONSUMERS,
)
NO_TIMEOUT = Difference(
    rule="`timeout` cancels the call.",
    who="`def` consumers",
    behavior="They refuse `timeout`.",
    reason="Python can't interrupt a thread.",
    kinds=DEF_CONSUMERS,
)
OVERDUE_CALLS = Difference(
    rule="`timeout` cancels the call.",
    who="`def` tasks",
    behavior="The call is reported as overdue, and keeps its slot and channel.",
    reason="Python can't interrupt a thread.",
    kinds=DEF_TASKS,
)
LATE_RETURN_FAILS = Difference(
    rule="A call that returns after its `timeout` has succeeded.",
    who="`async def` consumers and webhooks",
    behavior="The attempt has failed.",
    reason="The relay has rolled back the transaction, or closed the connection.",
    kinds=(ASYNC_CONSUMER, WEBHOOK),
)
NO_ON_SUCCESS = Difference(
    rule="`on_success` stores a call's result.",
    who="Consumers and webhooks",
    behavior="They have no `on_success`.",
    reason="The handler or the backend stores its own result.",
    kinds=(*CONSUMERS, WEBHOOK),
)
NO_REFUNDS = Difference(
    rule="`on_give_up` can refund an event.",
    who="Webhooks",
    behavior="They have no `on_give_up`.",
    reason="No response proves that the event had no effect.",
    kinds=(WEBHOOK,),
)
REFUNDS_AFTER_LAST_ATTEMPT = Difference(
    rule="With `compensates=True`, only `GiveUp` refunds.",
    who="Consumers",
    behavior="Running out of attempts refunds too.",
    reason="Every failed attempt was rolled back.",
    kinds=CONSUMERS,
)
REPLAY_NEVER_REFUNDS = Difference(
    rule="A replay can refund, and repeats a refund that has begun.",
    who="Consumers",
    behavior="A replay runs only the handler.",
    reason="A refund that failed was rolled back.",
    kinds=CONSUMERS,
)
FAILURES_REACH_THE_TEST = Difference(
    rule="A failed event is retried, and finally becomes a dead letter.",
    who="[Django's `run_consumers()`](django-reference.md#run-consumers-and-jobs)",
    behavior="The exception reaches the test, and the next call runs the event again.",
    reason="A test must not miss a failure.",
    kinds=tuple(IN_DJANGO_TESTS.values()),
)
NO_LIMITS = Difference(
    rule="`concurrency`, `rate` and `timeout` limit the calls.",
    who="Django's `run_consumers()`",
    behavior="Calls run one after another, without limits.",
    reason="They use the test's own thread and connection.",
    kinds=tuple(IN_DJANGO_TESTS.values()),
)

DIFFERENCES = [each for each in list(globals().values()) if isinstance(each, Difference)]


def as_markdown() -> str:
    rows = [f"| {each.rule} | {each.who} | {each.behavior} | {each.reason} |" for each in DIFFERENCES]
    return "\n".join(["| Rule | Exception | What happens instead | Why |", "|---|---|---|---|", *rows])
