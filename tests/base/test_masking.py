"""Whatever the URL parsers take as a password is masked."""

import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from zzol_relay import ConfigurationError, Settings
from zzol_relay.base.database.connections.url import read_url as read_database_url
from zzol_relay.base.redis.connections.url import read_url as read_redis_url
from zzol_relay.base.reporting.masking import mask_url, mask_value
from zzol_relay.recovery.failover.timeline import short_hash
from zzol_relay.recovery.moves.current_redis import _address_of

FIRST_MARKER = 0x4E00
PARTS = st.lists(st.sampled_from([*"@@@:/?#&=,;'\" \n+[", "%40"]), max_size=3).map(
    lambda signs: "X".join(["", *signs, ""])
)
OPTIONS = st.sampled_from(["password", "PassWord", "pass_word", "p%61ssword"])


@st.composite
def urls(draw):
    """Draw a URL with unique letters in its user and passwords, so that even a partial leak can be recognized."""
    scheme = draw(st.sampled_from(["mysql", "MariaDB+pymysql", "redis", "sentinel", "cluster", "unix"]))
    login = draw(st.sampled_from(["{}:{}@", ":{}@", "{}@", ""])).format(draw(PARTS), draw(PARTS))
    host = "" if scheme == "unix" else draw(st.sampled_from(["h", "h:1", "[::1]:1"]))
    query = draw(st.sampled_from(["", "?{}={}", "?db=0&amp;{}={}", "?sentinel_{}={}"])).format(
        draw(OPTIONS), draw(PARTS)
    )
    url = draw(st.sampled_from(["{}", ' "{}"'])).format(f"{scheme}://{login}{host}/0{query}")
    return "".join(chr(FIRST_MARKER + index) if letter == "X" else letter for index, letter in enumerate(url))


def passwords_in(url: str) -> str:
    try:
        if "mysql" in url:
            database = read_database_url(url)
            return f"{database.password}{database.query.get('password')}"
        redis = read_redis_url(url)
        return redis.login.password + redis.sentinel_login.password
    except ConfigurationError:
        return ""


@settings(max_examples=200, derandomize=True, deadline=None, database=None)
@given(urls())
@example("mysql://app@shop:秘密@h/db")
@example("redis://h:1/0?password=秘@密")
def test_no_part_of_a_parsed_password_is_shown(url):
    secret = {letter for letter in passwords_in(url) if ord(letter) >= FIRST_MARKER}
    assume(secret)
    assert secret.isdisjoint(mask_value(url))
    # In free text, whitespace and quotes end a URL.
    if set(url).isdisjoint("'\" \n"):
        assert secret.isdisjoint(mask_url(f"cannot reach {url}, sorry"))


@pytest.mark.parametrize("mask", [mask_url, mask_value])
def test_a_user_with_an_at_sign_and_the_host_stay_readable(mask):
    assert mask("redis://app@shop:pw@h:1/0") == "redis://app@shop:***@h:1/0"
    assert mask("redis://app@shop@h:1/0") == "redis://app@shop@h:1/0"


@pytest.mark.parametrize(
    ("url", "hashed"),
    [
        ("redis://app:pw@h/0?password=pw", "redis://app:***@h/0?password=***"),
        ("redis://app@shop:pw@h/0", "redis://app@shop:pw@h/0"),
        ("redis://h:1/0?password=p@w", "redis://h:***@w"),
    ],
)
def test_the_stored_redis_address_does_not_depend_on_masking(url, hashed):
    assert _address_of(Settings(redis_url=url)) == short_hash(hashed)
