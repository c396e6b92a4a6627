"""A site with the pages of docs/clients/http.md, as they are written there. gunicorn runs it for
``test_manual_in_browser``.

A row in the table ``switch`` makes one request fail.
"""

import contextlib
import os
import re
from pathlib import Path

import jinja2
from fastapi import FastAPI
from fastapi.responses import FileResponse, HTMLResponse, PlainTextResponse
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from zzol_relay import Relay, Stream
from zzol_relay.hub import Tokens
from zzol_relay.hub.http import event_format

DOCS = Path(__file__).parents[3] / "docs"
MANUAL = (DOCS / "clients/http.md").read_text() + (DOCS / "reference/hub-reference.md").read_text()
LINKS = '<a id="next" href="/{{ kind }}/{{ number + 1 }}">next</a> <h1>{{ number }}</h1>'
PLAIN = """
<ul id="messages">{% for text in messages %}<li>{{ text }}</li>{% endfor %}</ul>
<script>
  const since = "{{ offset }}:{{ epoch }}";
  const getToken = async () => (await fetch("/token")).json();
  const show = (html) => document.querySelector("#messages").insertAdjacentHTML("beforeend", html);
</script>
"""
SPY = """<script>
  addEventListener("pageshow", (event) => window.isFromCache = event.persisted);
  window.sources ??= [];
  window.EventSource = class extends EventSource { constructor(...all) { super(...all); sources.push(this); } };
</script>"""


def block(language, containing):
    return next(each for each in re.findall(rf"```{language}\n(.*?)```", MANUAL, re.DOTALL) if containing in each)


event_format.SHORT_RETRY_MS = event_format.LONG_RETRY_MS = (50, 50)
engine = create_engine(os.environ["DATABASE_URL"], connect_args={"timeout": 60})
relay = Relay(engine, [Stream(name="room", durable=True)], worker=False, redis_timeout=30, http_transports=True)
tokens = Tokens({"k": b"k" * 32}, leeway=0)
hub = relay.hub("room", tokens=tokens, presence=True)


@contextlib.asynccontextmanager
async def lifespan(app):
    async with relay, hub:
        yield


app = FastAPI(lifespan=lifespan)
exec(block("python", "add_route"))


@app.get("/token")
def token():
    with engine.begin() as connection:
        is_old = connection.execute(text("DELETE FROM switch WHERE name = 'old token'")).rowcount
    return tokens.issue("ann", allow=["room"], lifetime=-60 if is_old else 3600)


@app.get("/present")
async def present():
    return len(await hub.presence("room:ABCD"))


@app.get("/htmx/{package}.js")
def htmx(package: str):
    return FileResponse(Path(os.environ["NODE_PATH"]) / package / "dist/htmx.min.js")


@app.get("/{kind}/{number}")
def page(kind: str, number: int):
    with Session(engine) as session:
        if session.execute(text("DELETE FROM switch WHERE name = 'failing page'")).rowcount:
            session.commit()
            return PlainTextResponse("bad gateway", 502)
        position = relay.position(session, "room:ABCD")
        messages = session.scalars(text("SELECT text FROM message ORDER BY rowid")).all()
    if kind == "plain":
        html = LINKS + PLAIN + block("html", "ZzolEventSource")
    else:
        boost = 'hx-boost="true"' if kind == "htmx.org" else 'hx-boost:inherited="true"'
        element = block("html", "<zzol-events").replace("room:ABCD", f"room:ABCD&token={token()}")
        html = f'<script src="/htmx/{kind}.js"></script></head><body {boost}>{LINKS}{element}'
    values = {"kind": kind, "number": number, "messages": messages, "offset": position.offset, "epoch": position.epoch}
    return HTMLResponse("<!doctype html><head>" + SPY + jinja2.Template(html, autoescape=True).render(values))
