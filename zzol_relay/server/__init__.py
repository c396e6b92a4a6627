"""``zzol-relay serve``: hub, poller, HTTP API and dashboard in one process, for backends in any language.

It is a program, not a library: nothing here is public API.

1. ``run``: makes the parts, starts them, and stops them in order.
2. ``config``: its streams, limits and keys. ``webhooks``: that part of its file. ``schema``: its tables.
   ``backend_checks``: what ``--check`` requests from the servers that the file names.
3. ``listener``: one port for WebSockets and HTTP. ``handshakes``: throttles connection bursts.
   ``http_guards``: the limits of an HTTP connection. ``http_parser``: its fast parser. ``websocket_server``: takes a
   WebSocket over from uvicorn. ``http_transports`` and ``socket_response``: do the same for an endless response.
4. ``api``: checks a request of the HTTP API, and splits a batch. ``calls`` and ``client_calls``: carry it out.
5. ``garbage``: when it stops for a full garbage collection. ``dev``: what ``--dev`` adds.
"""
