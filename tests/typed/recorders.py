"""The ways to record an event."""

from datetime import timedelta

from zzol_relay import Event

RECORDERS = {
    "record": lambda relay, session, event: relay.record(session, event),
    "record_all": lambda relay, session, event: relay.record_all(session, [Event("chat:A", "said"), event]),
    "now": lambda relay, session, event: relay.record_now(session, event),
    "scheduled": lambda relay, session, event: relay.record(session, event, at=timedelta(hours=1)),
}
