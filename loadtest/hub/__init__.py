"""The command ``rooms``. Its players are those of ``zzol_relay.loadtest``."""
