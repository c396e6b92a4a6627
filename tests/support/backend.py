"""A backend that receives webhooks, and verifies each with the library of Standard Webhooks."""

import threading
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from standardwebhooks import Webhook, WebhookVerificationError

SECRET = "whsec_" + "c2VjcmV0" * 4


class Backend:
    """``answer(events)`` gives the status, alone or with headers, or None to drop the connection.

    ``requests`` has the id and the events of each request, ``accepted`` the events that got 200. Its port refuses
    connections until ``start()``.
    """

    def __init__(self, answer: Callable[[list[Any]], Any] = lambda events: 200) -> None:
        self.answer = answer
        self.secret = SECRET
        self.requests: list[tuple[str, list[Any]]] = []
        self.accepted: list[Any] = []
        self._started = False
        backend = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if (answer := backend._take(body, dict(self.headers))) is not None:
                    status, headers = answer if isinstance(answer, tuple) else (answer, {})
                    with suppress(OSError):
                        self.send_response(status)
                        for name, value in headers.items():
                            self.send_header(name, value)
                        self.end_headers()

            def log_message(self, *arguments: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self._server.request_queue_size = 64
        self._server.server_bind()
        self.url = f"http://127.0.0.1:{self._server.server_port}/events"

    def start(self) -> "Backend":
        self._server.server_activate()
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        self._started = True
        return self

    def close(self) -> None:
        if self._started:
            self._server.shutdown()
        self._server.server_close()

    def of(self, channel: str) -> list[Any]:
        return [event["data"] for event in self.accepted if event["channel"] == channel]

    def _take(self, body: bytes, headers: dict[str, str]) -> Any:
        try:
            events = Webhook(self.secret).verify(body, headers)["events"]
        except WebhookVerificationError:
            return 400
        self.requests.append((headers["webhook-id"], events))
        if (answer := self.answer(events)) == 200:
            self.accepted += events
        return answer
