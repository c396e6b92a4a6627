"""A transactional version of Socket.IO's ``emit()``. See docs/tutorials/existing-app.md for a guide.

``commands`` defines the stored commands, ``sessions`` records them, and ``forwarding`` applies them to a process's
clients. ``emitter`` combines these modules for an ``AsyncServer``, as ``flask/emitter.py`` does for Flask-SocketIO.

``recipients`` refuses recipients read from unflushed objects, ``backlog`` skips stale events after startup, and
``local_delivery`` delivers commands without Redis in an application's tests.
"""

from zzol_relay.socketio.emitter import AsyncEmitter

__all__ = ["AsyncEmitter"]
