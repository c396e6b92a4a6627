"""How bytes get between a client and the hub. Nothing here knows of rooms.

1. ``origins``, ``request_limits`` and ``heads``: which handshakes are accepted.
2. ``websockets`` or ``asgi``: adapts the web server's socket to a ``connection``. ``websockets_guards`` has
   the limits for the first, and ``websockets_shortcuts`` what it does only for speed. ``asgi_server`` has what
   ASGI lacks. ``libraries`` turns the shortcuts off for a version that is new to us. ``send_queue`` measures what
   waits in the kernel.
3. ``protocol``: the commands of the Centrifuge protocol, and their JSON form. ``protobuf`` has the binary form, and
   ``codecs`` chooses.
4. ``codes``: the errors and close codes, which tell a client's library whether to try again.
"""
