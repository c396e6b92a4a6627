"""Asks a backend in any language over HTTP, in the format of Centrifugo's proxies. See ``docs/clients/backend.md``.

1. ``backend``: the public settings, and which headers of a client are passed on.
2. ``calls``: the requests and the results of ``connect``, ``subscribe``, ``publish`` and ``rpc``.
3. ``endpoint``: sends one kind of call, limits how many run, and turns a failure into a refusal.
4. ``state``: the state of a room that the backend has answered with. It replaces a snapshot.
"""
