"""The SQL of the poller.

1. ``claim_query``: the claim. It locks due rows, proves their order, and marks them.
2. ``predecessor_query``: reads whether the event before each one is published.
3. ``claims``: runs the claim in a transaction, and then settles, releases, fails or recovers its rows.

You can skip the rest at first:

- ``scheduling``: chooses the rows that a claim tries, and moves those that wait for a predecessor.
- ``parking``: describes holds, and moves their rows out of the way.
- ``clock``: repairs times after the database's clock was set back.
"""
