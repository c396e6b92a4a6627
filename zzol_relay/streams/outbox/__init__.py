"""What the outbox does in Redis: it publishes recorded events, and asks whether they are still there."""
