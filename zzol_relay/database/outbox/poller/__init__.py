"""The SQL of the poller: it claims rows, and changes those that it has claimed."""
