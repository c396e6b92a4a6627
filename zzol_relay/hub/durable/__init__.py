"""The hub's durable."""
