"""Socket.IO's ``emit()``, recorded in a transaction. docs/tutorials/existing-app.md is its guide.

``commands`` has what is stored, and ``sessions`` records it. ``forwarding`` applies it to the clients of a process.
``emitter`` joins these for an ``AsyncServer``, and ``flask/emitter.py`` for Flask-SocketIO.
"""

from zzol_relay.socketio.emitter import AsyncEmitter

__all__ = ["AsyncEmitter"]
