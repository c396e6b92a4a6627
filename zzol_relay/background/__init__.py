"""Runs what goes on in the background: jobs on threads, and asyncio tasks. It knows neither the database nor Redis.

1. ``loops``: how every loop pauses, logs and reports when it fails.
2. ``jobs``: runs functions at intervals or once a day, each on a thread of its own.
3. ``tasks``: ends asyncio tasks.
"""
