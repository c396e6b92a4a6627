"""The SQL of the cleanup.

``store`` has a method for each table, ``sweep`` walks through the two large ones, and ``by_key`` deletes.
``pace`` stores how long that took.
"""
