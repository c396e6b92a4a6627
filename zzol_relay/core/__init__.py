"""Only the earlier path of ``zzol_relay.telemetry``. The core of the library is ``zzol_relay.outbox``."""
