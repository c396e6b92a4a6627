"""The SQL of the outbox: it records, schedules and deletes events."""
