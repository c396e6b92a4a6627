"""Failed events as operators see them: attempts, retries and dead letters."""
