"""Runs what goes on in the background: jobs on threads, and asyncio tasks. It knows neither the database nor Redis.

1. ``loops``: how every loop pauses, logs and reports when it fails.
2. ``jobs``: runs functions at intervals or once a day, each on a thread of its own.
3. ``tasks``: keeps asyncio tasks, and ends them.
4. ``threads``: runs one call that may hang on a thread of its own.
"""
