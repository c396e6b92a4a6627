"""``zzol-relay serve``: hub, poller, HTTP API and dashboard in one process, for backends in any language.

Begin with ``run``. It is a program, not a library: nothing here is public API.
"""
