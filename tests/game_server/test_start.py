"""What the server and the demo check before they start."""

import socket
from unittest.mock import AsyncMock

import pytest
from rich.console import Console

from game_server.__main__ import main
from game_server.demo import visitors


@pytest.mark.parametrize("workers", ["1", "2"])
@pytest.mark.parametrize(
    ("rules", "problem"),
    [
        ('{"games": {"cards": {"rounds": 6}}}', r"games\.cards.*<= 5.*rounds"),
        ('{"games": {"racing": {"length": 0}}}', r"games\.racing.*>= 1.*length"),
    ],
)
def test_rules_with_which_no_room_opens_are_refused(monkeypatch, workers, rules, problem):
    monkeypatch.setattr("game_server.workers.stop_on_signals", lambda: pytest.fail("the server starts"))
    with pytest.raises(SystemExit, match=f"--rules: {problem}"):
        main(["--database-url", "mysql+pymysql://unused/game", "--workers", workers, "--rules", rules])


def test_the_demo_takes_a_free_port_if_its_own_is_taken():
    console = Console(record=True, quiet=False)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert visitors._usable_port("127.0.0.1", port, console) == 0
    assert f"port {port}" in console.export_text()
    assert visitors._usable_port("127.0.0.1", port, console) == port


def test_misspelled_rules_are_logged(monkeypatch, caplog):
    monkeypatch.setattr("game_server.workers.run_workers", AsyncMock(return_value=0))
    rules = '{"roulete": 1, "grace": 1, "games": {"card": {}, "racing": {"lenght": 1}, "cards": {"rounds": 1}}}'
    with pytest.raises(SystemExit, match="0"):
        main(["--database-url", "mysql+pymysql://unused/game", "--workers", "2", "--rules", rules])
    assert [record.key for record in caplog.records] == ["roulete", "games.card", "games.racing.lenght"]
