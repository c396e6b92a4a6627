"""Runs what goes on in the background: jobs on threads, and asyncio tasks."""
