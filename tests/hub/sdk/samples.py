"""Sample data, and a token and configuration in Centrifugo's style."""

import time

import jwt

from tests.hub.sdk.server import SECRET

AWKWARD = {"text": 'two\nlines, "커피" ☕ \u2028', "nothing": None, "list": [0, False, 1.5, {}]}


def centrifugo_token(lifetime=3600, **claims):
    """As a backend makes it that was written for Centrifugo."""
    return lambda client: jwt.encode({"sub": client.name, "exp": int(time.time() + lifetime), **claims}, SECRET)


LIKE_CENTRIFUGO = """
default_stream = "main"
redis_timeout = 10
[streams.main]
subscribe = "user"
publish = "user"
without_subscription = ["publish", "presence", "history"]
history = 100
presence = true
joins = "always"
show_sender = true
binary = true
[streams.small]
subscribe = "user"
history = 2
"""
