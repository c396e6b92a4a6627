"""The SQL that detects what Redis has lost, and has it sent again.

1. ``verification``: the published rows that are to be looked up in Redis. ``stream_rows`` finds those of one stream.
2. ``gap_query``: the rows before an event whose channel has a gap in Redis.
3. ``repair``: makes lost rows pending again.
4. ``reports``: remembers losses for operators.
5. ``epochs``: the epoch in which a shard was last seen.
6. ``republish``: the rows that an operator sends again.
"""
