"""What hubs read from the database: the log of a channel, and snapshots."""
