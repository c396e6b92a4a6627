"""What operators see and change in Redis."""
