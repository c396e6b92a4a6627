"""Engine.IO's pings time out only when a test asks for it."""

import time

NO_PINGS = {"ping_interval": 600, "monitor_clients": False}


def expire_ping(server, sid):
    """Give the client an unanswered ping that is too old. The next send to it runs the disconnect handler."""
    socket = server.eio.sockets[server.manager.eio_sid_from_sid(sid, "/")]
    socket.last_ping = time.time() - server.eio.ping_timeout - 1
