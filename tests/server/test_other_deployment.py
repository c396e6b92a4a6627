"""``serve`` doesn't start on another deployment's streams."""

import pytest

from tests.support.cli import run_cli_process
from tests.support.databases import ON_ONE_DATABASE
from tests.support.neighbours import list_production

pytestmark = [pytest.mark.release, ON_ONE_DATABASE]


def test_serve_exits_with_the_reason(server_env, redis_client, tmp_path):
    list_production(redis_client, "room")
    config = tmp_path / "relay.toml"
    config.write_text("[streams.room]\n")
    answer = run_cli_process("serve", "--migrate", "--port", "0", "--config", str(config), **server_env)
    assert answer.code != 0
    assert "whose database is production" in answer.err
    assert "Traceback" not in answer.err
    assert not redis_client.keys("zzol:{room*")
