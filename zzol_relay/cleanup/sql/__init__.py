"""The SQL of the cleanup.

``store`` has a method for each table, and ``sweep`` walks through the two large ones.
``pace`` stores how long that took.
"""
