"""Changes the number of a stream's shards. ``resharding`` begins with ``drafts``, and ends with ``moved_rows``."""
