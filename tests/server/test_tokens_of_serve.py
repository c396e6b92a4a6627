"""The server's settings for tokens reach the hub."""

import time

import jwt
import pytest

from tests.support.server import TOKEN_KEY, token
from zzol_relay.base.config.settings import Settings
from zzol_relay.hub import TokenError, Tokens
from zzol_relay.server.config import tokens_of


def test_audience_issuer_and_leeway():
    tokens = tokens_of(Settings(token_key=TOKEN_KEY, token_audience="hub", token_issuer="login", token_leeway=600))
    assert tokens.check(token(aud="hub", iss="login", nbf=int(time.time()) + 300)).user == "ann"
    for claims in ({"aud": "other", "iss": "login"}, {"aud": "hub"}):
        with pytest.raises(TokenError):
            tokens.check(token(**claims))


def test_the_claims_channels_and_subs_count_only_if_that_is_turned_on():
    token = jwt.encode({"sub": "ann", "exp": 9e9, "channels": ["room:A"], "subs": {"room:B": {}}}, TOKEN_KEY)
    grants = [
        Tokens({"k": TOKEN_KEY}).check(token),
        tokens_of(Settings(token_key=TOKEN_KEY)).check(token),
        tokens_of(Settings(token_key=TOKEN_KEY, token_subscriptions=True)).check(token),
    ]
    assert [[*grant.channels, *grant.subs] for grant in grants] == [[], [], ["room:A", "room:B"]]
