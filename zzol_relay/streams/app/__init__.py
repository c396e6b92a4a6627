"""What every process does in Redis in the background."""
