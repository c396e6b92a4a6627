"""Transports for clients that cannot open a WebSocket. The server sends its messages in a streaming HTTP response.

Each such response is one more ``Connection`` of the hub. So tokens, rules, limits and recovery know nothing of HTTP.

1. ``application``: finds the endpoint of one of the ``paths``, and handles the checks that all endpoints share.
2. ``request``: checks origin, cookies and sizes, and adds the headers of CORS. ``access``: lets a client into the hub.
3. ``response``: the streaming response, on any ASGI server. ``connection``: makes a ``Connection`` of it.
4. ``fallbacks``: the endpoints of centrifuge-js. ``sessions``: finds the client of a command, also at another hub.
5. ``event_source``: the endpoint of a page without a library. ``event_address`` reads its query and its id,
   ``event_messages`` what the hub writes to it, and ``event_format`` has the text that it gets.
   ``paced_response`` keeps the long ids of many channels, and escaped data, from filling the memory.
6. ``events.js``: the script that reconnects after the errors that make an ``EventSource`` give up.
7. ``access_log``: keeps the tokens in addresses out of the web server's log.

Design decisions:

- **A cookie counts only if the browser says which page sends it.** An ``<img>`` on any site can cause a GET with
  cookies and without ``Origin``, and the address can hold commands. A WebSocket always has an origin.
- **A field that may be a trailer never says who a client is.** A proxy checks headers only. ``serve`` drops trailers.
  Under another server we cannot tell them from headers, and refuse the request.
- **``serve`` writes straight to the socket.** ASGI's ``send`` needs a task that wakes up for each delivery, hides how
  much is unsent, and cannot drop a client. A web server offers its socket as a ``SocketOffer``.
- **A command for another hub waits in a Redis stream of that hub** (``hub/redis/inbox.py``). Pub/Sub would need further
  rights, and could not give each session its own quota. A command is never sent twice, because it may be an input.
- **Only the script gets pings as events.** A page cannot see comments, so it cannot detect a dead connection.
  The script asks with ``zzol-ping``, and starts its watchdog at the first ping. So their versions may differ.
- **The client must detect a lost command.** It gets no reply, as on a broken WebSocket. Only lost pongs are tolerated
  while Redis is down, so that clients stay connected.

``docs/clients/http.md`` has the rules against forged links, and the status codes.
"""
