"""The names and arguments of early releases, and their adapters in ``compat``. ``docs/old-names.md`` explains them.

You need not read this file to understand the others. It imports nothing of ``compat``.
"""

from zzol_relay.app import Relay
from zzol_relay.core import telemetry
from zzol_relay.core.errors import SequenceError
from zzol_relay.core.events import Event
from zzol_relay.core.inbound_event import InboundEvent
from zzol_relay.core.lazy_adapters import add_arguments, add_fields, add_members, add_module, add_names
from zzol_relay.database.consumers.dead_letters import ConsumerDeadLetter
from zzol_relay.database.operations.failures.failure_list import DeadLetterFilter, FailureList
from zzol_relay.database.outbox.writer import OutboxRecord
from zzol_relay.operations.dead_letters import DeadLetters
from zzol_relay.operations.find import Events
from zzol_relay.operations.process_health import RelayStatus
from zzol_relay.streams.entry import Entry

__all__ = ["ANY_STREAM", "attach"]

ANY_STREAM = "in-any-stream"
"""The stream in the channel of ``DeadLetterFilter(aggregate=...)``, which matches in all streams."""
_AGGREGATE = {"aggregate_type": "Use channel.", "aggregate_id": "Use channel."}


def attach() -> None:
    """``import zzol_relay`` calls this once."""
    _events()
    _subscriptions()
    _operator_tools()
    _telemetry()


def _events() -> None:
    add_fields(Event, "events.make_event")
    add_fields(InboundEvent, "events.make_event")
    add_members(Event, "events.OldEvent", completed="Use dataclasses.replace().", aggregate="Use channel.")
    add_members(Event, "events.OldEvent", aggregate_type="Use channel.", aggregate_id="Use channel or key.")
    add_members(Entry, "events.OldEntry", aggregate_type="Use channel.", aggregate_id="Use channel or key.")
    add_arguments(Entry, "reply", "events.reply")
    add_arguments(Relay, "record", "events.record")
    for name in ("publish", "publish_soon", "publish_sync"):
        add_arguments(Relay, name, "events.publish")
    add_arguments(SequenceError, "__init__", "events.make_sequence_error")
    add_members(SequenceError, "events.OldEvent", aggregate="Use channel.")


def _subscriptions() -> None:
    add_names("zzol_relay", "tails", Tail="Use Subscription.", TailState="Use SubscriptionState.")
    add_members(Relay, "tails.OldRelay", tail="Use relay.subscribe().", tails="Use relay.subscriptions().")


def _operator_tools() -> None:
    add_names("zzol_relay", "dead_letters", DeadEntry="Use ConsumerDeadLetter.")
    add_members(Relay, "dead_letters.OldRelay", inbox_dead_letters="Use relay.consumer_dead_letters.")
    add_members(ConsumerDeadLetter, "events.OldEvent", **_AGGREGATE)
    add_arguments(DeadLetters, "show", "dead_letters.show")
    add_arguments(DeadLetters, "replay", "dead_letters.move")
    add_arguments(DeadLetters, "discard", "dead_letters.move")
    add_members(
        DeadLetters,
        "dead_letters.OldDeadLetters",
        replay_matching="Pass the filter to replay().",
        discard_matching="Pass the filter to discard().",
        waiting_behind="Use relay.events.waiting_behind().",
    )

    add_arguments(DeadLetterFilter, "__init__", "filters.make_filter")
    add_members(DeadLetterFilter, "filters.OldFilter", stream="Use channel.", aggregate="Use channel.")
    add_arguments(
        FailureList,
        "_matching",
        "filters.matching",
        when=lambda self, wanted: (wanted.channel or "").startswith(f"{ANY_STREAM}:"),
    )

    add_names("zzol_relay", "finding", Story="Use EventHistory.")
    add_members(Events, "finding.OldEvents", story="Use history().", of_aggregate="Use of_channel().")
    add_members(OutboxRecord, "events.OldEvent", **_AGGREGATE)
    add_members(OutboxRecord, "finding.OldRecord", updated_at="Use due_at.", claimed_by="It is always None.")
    add_members(RelayStatus, "finding.OldStatus", loops="Use health.loops.")


def _telemetry() -> None:
    add_names("zzol_relay", "telemetry", Fact="Use TelemetryEvent.")
    add_names(
        telemetry.__name__,
        "telemetry",
        Failed="Use PublishFailed.",
        Guarded="Use GuardFinished.",
        HubAttached="Use HubSubscribed.",
        HubDetached="Use HubUnsubscribed and HubClosed.",
        LoopBeat="Use LoopSucceeded.",
        TailRead="Use SubscriptionRead.",
        TakenOver="Use EntriesTakenOver.",
    )
    add_members(telemetry.HubRefused, "telemetry.OldHubRefused", stream="A hub may serve several streams.")
    for module in ("observer", "facts", "facts_realtime"):
        add_module(f"zzol_relay.core.{module}", "telemetry", f"Use {telemetry.__name__}.")
