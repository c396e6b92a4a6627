"""``--find-capacity``: how many players a game holds. Each step of the search is a whole, ordinary load test.

1. ``search`` chooses the number of rooms for the next step. It does no I/O.
2. ``session`` runs the steps, while ``cpu`` measures the processes of a private deployment.
3. ``step`` tells an overload from a delivery failure, and the game's limit from that of the load generator.
4. ``result`` sums the steps up, and ``report`` shows them.
"""
