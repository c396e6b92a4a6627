"""Find out how many attempts events get, and why a job's letters are still waiting for theirs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.failed_attempts import RETRYING, Wait
from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.dead_letters.job import JobItem
from zzol_relay.operations.diagnosis.disagreements import settings_among
from zzol_relay.operations.diagnosis.processes import may_poll
from zzol_relay.operations.formatting import format_time
from zzol_relay.operations.operator import DashboardTools
from zzol_relay.operations.results import Retry


def attempt_limits(heartbeats: Iterable[Heartbeat]) -> dict[str, int]:
    """Return the lowest ``max_attempts`` that these processes report for each consumer, and under '' for the outbox."""
    limits: dict[str, int] = {}
    for heartbeat in heartbeats:
        keys = {name: f"consumers.{name}.max_attempts" for name in heartbeat.declared.consumers}
        for name, key in {"": "max_attempts", **keys}.items():
            if limit := int(heartbeat.settings.get(key, 0)):
                limits[name] = min(limit, limits.get(name, limit))
    return limits


def is_paused(letter: Any, pauses: Sequence[Pause]) -> bool:
    """Return whether a pause holds up a retry or a job's item. Without a consumer, it is waiting to be published."""
    if letter.consumer:
        return any(pause.covers("consumer", letter.consumer) for pause in pauses)
    return any(pause.covers("stream", (letter.channel or "").partition(":")[0]) for pause in pauses)


def explain_waits(parts: DashboardTools, settings: Settings, waiting: Sequence[JobItem]) -> dict[int | None, str]:
    """Explain the waits by letter ID, leaving out letters that only wait for their turn."""
    if not waiting:
        return {}
    instances = parts.instances()
    has_worker = any(may_poll(each) and not each.is_silent(settings.heartbeat_interval) for each in instances)
    blocks = settings_among(instances, parts.stored_settings(), settings).on_dead_letter == "block"
    store = parts.retries.store
    event_ids = [item.event_id for item in waiting if item.event_id]
    pauses = parts.pauses.list()
    now = store.now()
    unpublished_before = store.unpublished_predecessors(event_ids, blocks=blocks)
    retries = [each for each in store.of_events(event_ids) if each.status == RETRYING and each.next_at > now]
    delayed = {(each.consumer, each.event_id): each for each in retries}
    delayed_in_channel = {(each.consumer, each.channel): each.sequence for each in retries}
    queues = parts.rate_queues()
    explanations = {}
    for item in waiting:
        if item.event_id is None:
            continue
        behind = delayed_in_channel.get((item.consumer, item.channel or ""))
        behind = behind if item.consumer else unpublished_before.get(item.event_id)
        if is_paused(item, pauses):
            explanations[item.letter_id] = f"Its {'consumer' if item.consumer else 'stream'} is paused."
        elif not item.consumer and not has_worker:
            explanations[item.letter_id] = "No worker is running."
        elif retry := delayed.get((item.consumer, item.event_id)):
            explanations[item.letter_id] = _describe_delay(retry)
        elif behind is not None:
            explanations[item.letter_id] = f"Waiting behind #{behind} in {item.channel}."
        elif item.consumer in queues:
            explanations[item.letter_id] = f"Consumer {item.consumer} has {queues[item.consumer]}."
    return explanations


def _describe_delay(retry: Retry) -> str:
    until = format_time(retry.next_at)
    reason = retry.last_error.removeprefix(Wait.ASKED.prefix(""))
    if reason != retry.last_error:
        return f"Postponed until {until}: {reason}"
    return f"Next attempt at {until}. Latest error: {reason}"
