"""The same work and the same faults, on zzol_relay and on what you might choose instead. See
docs/concepts/alternatives.md."""
