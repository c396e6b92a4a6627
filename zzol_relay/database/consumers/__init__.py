"""The SQL of consumers: the inbox, their dead letters and their groups."""
