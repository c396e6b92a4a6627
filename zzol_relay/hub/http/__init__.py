"""HTTP transports for clients that can't open a WebSocket. The server sends its messages in a streaming response.

The hub sees each response as an ordinary ``Connection``, so tokens, rules, limits and recovery need no HTTP-specific
code.

1. ``application`` routes the ``paths`` to their endpoints, and runs the checks common to all of them.
2. ``request`` checks the origin, cookies and sizes, and adds CORS headers. ``access`` admits a client to the hub.
3. ``response`` streams a response through any ASGI server. ``connection`` adapts it to the ``Connection`` interface.
4. ``fallbacks`` implements the endpoints for centrifuge-js. ``sessions`` routes each command to its client's
   connection, which may be on another hub.
5. ``event_source`` implements the endpoint for a plain ``EventSource``. ``event_address`` parses the query string and
   last event ID, ``event_messages`` decodes the hub's messages, and ``event_format`` formats server-sent events (SSE).
   ``paced_response`` limits memory use when long event IDs or escaping make the text much larger than the data.
6. ``events.js`` is a browser script that reconnects after errors that make a native ``EventSource`` give up.
7. ``access_log`` keeps tokens in URLs out of the web server's log.

Design decisions:

- **Cookies are only trusted if the browser identifies the page that sent them.** An ``<img>`` on any site can trigger a
  GET request with cookies but no ``Origin``, and the URL can contain commands. By contrast, browsers always send
  ``Origin`` with a WebSocket handshake.
- **A field that could be an HTTP trailer is never used for authentication,** because proxies only check headers.
  ``serve`` drops trailers. On other servers we can't distinguish them from headers, so we reject a request if such a
  field could be a credential.
- **``serve`` writes directly to the socket,** which its web server provides as a ``SocketOffer``. ASGI's ``send`` needs
  a task that wakes up for each delivery, hides the amount of unsent data, and can't abort a connection.
- **Commands for another hub are queued in that hub's Redis stream** (``hub/redis/inbox.py``). Pub/Sub would need extra
  permissions, and couldn't enforce a per-session quota. A command is never sent twice, because it may have side
  effects.
- **Only ``events.js`` receives pings as events.** Other clients get SSE comments, which a page can't see and so can't
  use to detect a dead connection. The script opts in with ``zzol-ping`` and starts its watchdog at the first ping, so
  the script and the hub don't have to be the same version.
- **The client is responsible for detecting a lost command.** It simply gets no reply, as on a broken WebSocket. The
  exception is pongs: the hub tolerates their loss while Redis is down, so that clients stay connected.

``docs/clients/http.md`` and ``docs/reference/hub-reference.md`` document the protection against forged requests, and
the status codes.
"""
