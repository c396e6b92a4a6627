"""SQL for recurring events."""
