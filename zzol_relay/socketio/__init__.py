"""Socket.IO's ``emit()``, recorded in a transaction. docs/tutorials/existing-app.md is its guide.

``commands`` has what is stored, and ``sessions`` records it. ``forwarding`` applies it to the clients of a process.
``emitter`` joins these for an ``AsyncServer``, and ``flask/emitter.py`` for Flask-SocketIO.
``recipients`` warns of unflushed keys, ``backlog`` skips stale events after a start, and
``local_delivery`` serves an application's tests.
"""

from zzol_relay.socketio.emitter import AsyncEmitter

__all__ = ["AsyncEmitter"]
