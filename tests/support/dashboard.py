"""A web server and a simple browser for tests of the dashboard."""

import contextlib
import http.client
import re
import threading
import urllib.parse
from collections.abc import Iterator, Sequence
from http.cookies import SimpleCookie
from typing import Any

import uvicorn

from tests.support.waiting import wait_until

PASSWORD = "let-me-in-please"
READONLY = "only-looking-here"
TOKEN = "a-script-with-a-token"


@contextlib.contextmanager
def served(app: Any, lifespan: str = "off", **options: Any) -> Iterator[int]:
    """Serve an ASGI application on a free port; yields the port."""
    config = uvicorn.Config(
        app, host="127.0.0.1", port=0, log_config=None, lifespan=lifespan, timeout_graceful_shutdown=1, **options
    )
    server = uvicorn.Server(config)
    sock = config.bind_socket()
    thread = threading.Thread(target=server.run, kwargs={"sockets": [sock]}, daemon=True)
    thread.start()
    wait_until(lambda: server.started)
    try:
        yield sock.getsockname()[1]
    finally:
        server.should_exit = True
        thread.join(15)


class Answer:
    """A response with its status, headers and text."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        self.text = response.read().decode()

    @property
    def place(self) -> str:
        """The target of a redirect."""
        return self.headers["Location"] or ""


class Visitor:
    """A client that keeps cookies and sends forms like a browser. It does not follow redirects."""

    def __init__(self, port: int | None, prefix: str = "") -> None:
        self.port = port
        self.prefix = prefix
        self.cookies: dict[str, str] = {}

    def ask(
        self,
        method: str,
        path: str,
        form: dict[str, str] | Sequence[tuple[str, str]] | None,
        **headers: str,
    ) -> Answer:
        """Send a request, with ``form`` as its body. Underscores in the names of ``headers`` become dashes."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=20)
        sent = {"Accept": "text/html", **{name.replace("_", "-"): value for name, value in headers.items()}}
        if self.cookies:
            sent["Cookie"] = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        body = None
        if method == "POST" and not sent.keys() & {"Origin", "Sec-Fetch-Site", "Authorization"}:
            # As browsers do.
            sent["Origin"] = f"http://127.0.0.1:{self.port}"
        if form is not None:
            body = urllib.parse.urlencode(form)
            sent["Content-Type"] = "application/x-www-form-urlencoded"
        try:
            connection.request(method, self.prefix + path, body, sent)
            response = connection.getresponse()
            answer = Answer(response)
        finally:
            connection.close()
        for line in answer.headers.get_all("Set-Cookie") or ():
            for name, morsel in SimpleCookie(line).items():
                if morsel["max-age"] == "0":
                    self.cookies.pop(name, None)
                else:
                    self.cookies[name] = morsel.value
        return answer

    def get(self, path: str, **headers: str) -> Answer:
        """Get a page."""
        return self.ask("GET", path, None, **headers)

    def query(self, path: str, form: dict[str, str] | Sequence[tuple[str, str]]) -> Answer:
        """Send a form with GET."""
        return self.get(f"{path}?{urllib.parse.urlencode(form)}")

    def post(self, path: str, form: dict[str, str] | Sequence[tuple[str, str]], **headers: str) -> Answer:
        """Send a form."""
        return self.ask("POST", path, form, **headers)

    def log_in(self, password: str = PASSWORD, name: str = "ann") -> Answer:
        """Log in."""
        return self.post("/login", {"name": name, "password": password, "next": "/"})


def resume_form(visitor: Any) -> dict[str, str]:
    """The fields that the first Resume button on the Pauses page sends."""
    return dict(re.findall(r'name="(since|subject)" value="([^"]+)"', visitor.get("/pauses").text)[:2])
