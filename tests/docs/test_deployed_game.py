"""The commands of ``docs/deploy`` run as plain processes. No container or service manager takes part."""

import os
import re
import signal
import subprocess
from contextlib import closing

import pytest
import redis
import requests
import yaml
from websockets.sync.client import connect

from loadtest.harness.program import RunningProgram
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.deploy_files import compose_commands, kubernetes_commands, systemd_commands
from tests.support.outbox import column
from tests.support.pages import Page
from tests.support.project import Project
from tests.support.waiting import wait_until
from tests.support.web import answers
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.docs


def use_the_lifespan_of_the_checklist(path, probe_port):
    (lifespan,) = re.findall(r"(?s)```python\n(.*?)```", Page("running/deploy.md").text)
    lifespan = lifespan.replace("9101", str(probe_port)).replace("0.0.0.0", "127.0.0.1")
    code = re.sub(r"(?s)@asynccontextmanager.*?yield\n", lifespan, path.read_text())
    code = code.replace('app.mount("/relay", relay.dashboard())', "")
    path.write_text(f"from zzol_relay.probes import serve_probes\n{code}")


@pytest.mark.release
@pytest.mark.timeout(300)
@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("commands", "application"), [(systemd_commands, "app"), (compose_commands, "app1"), (kubernetes_commands, "app")]
)
def test_the_dice_game_runs_with_its_consumer_and_a_dashboard(
    commands, application, engine, redis_server, run_child, tmp_path
):
    url = engine.url.set(drivername="mysql+asyncmy").render_as_string(hide_password=False)
    servers = {"mysql+asyncmy://app:secret@127.0.0.1/game": url, "redis://127.0.0.1:6379/0": redis_server.url}
    project = Project(tmp_path, Page("tutorials/game.md", servers), run_child)
    project.run("alembic init")
    project.page.write_programs(tmp_path)
    Page("tutorials/game-tests.md").write_programs(tmp_path)
    (tmp_path / "static").mkdir(exist_ok=True)
    for command in ("zzol-relay migrate", "alembic revision", "alembic upgrade"):
        project.run(command)
    game_port, probe_port, worker_port, dashboard_port = (free_port() for _ in range(4))
    use_the_lifespan_of_the_checklist(tmp_path / "game/app.py", probe_port)

    def start(name, option, port):
        words = [word.replace("0.0.0.0", "127.0.0.1") for word in commands()[name]]
        process = project.start_command(*words, option, str(port))
        answers(process, port)
        return process

    def get(port, path):
        return requests.get(f"http://127.0.0.1:{port}{path}", timeout=60)

    game = start(application, "--port", game_port)
    worker = start("consumers", "--probe-port", worker_port)
    start("dashboard", "--port", dashboard_port)
    wait_until(lambda: get(probe_port, "/ready").ok and get(worker_port, "/ready").ok)
    assert 'name="password"' in get(dashboard_port, "/login").text
    assert get(game_port, "/relay/").status_code == 404

    token = requests.post(f"http://127.0.0.1:{game_port}/rooms/red/players/ann", timeout=60).text
    with connect(f"ws://127.0.0.1:{game_port}/ws") as player:
        for command in (
            f'{{"id": 1, "connect": {token}}}',
            '{"id": 2, "subscribe": {"channel": "room:red"}}',
            '{"id": 3, "publish": {"channel": "room:red", "data": {"move": "roll"}}}',
        ):
            player.send(command)
            assert '"error"' not in player.recv(60)
        wait_until(lambda: column(engine, "SELECT points FROM ranking") == column(engine, "SELECT score FROM seat"))
        game.kill(signal.SIGTERM)
        game.wait()
    assert "Application shutdown complete" in game.errors
    worker.kill(signal.SIGTERM)
    assert worker.wait() == 0, worker.errors


@pytest.mark.extended
def test_the_redis_of_compose_needs_the_password_that_the_checklist_exports(tmp_path):
    run_cli("init", str(tmp_path), "--compose")
    folder, port = tmp_path / "relay-compose", free_port()
    text = (folder / "compose.yml").read_text().replace("/run/secrets", str(folder / "secrets"))
    service = yaml.safe_load(text)["services"]["redis"]
    health_check = service["healthcheck"]["test"][1].replace("$$", "$").replace("redis-cli", f"redis-cli -p {port}")

    def shell(line):
        return subprocess.run(["sh", "-c", line], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    (export,) = re.findall("export ZZOL_REDIS_URL=.*", Page("deploy/README.md").text)
    url = shell(f"{export}; echo $ZZOL_REDIS_URL").stdout.strip()
    published = service["ports"][0].removesuffix(":6379")
    assert published in url
    command = [*service["command"], "--bind", "127.0.0.1", "--port", str(port), "--dir", str(tmp_path)]
    with closing(RunningProgram(command, os.environ)):
        wait_until(lambda: shell(health_check).returncode == 0)
        with redis.Redis.from_url(url.replace(published, f"127.0.0.1:{port}")) as backend:
            assert backend.config_get("appendonly") == {"appendonly": "yes"}
        with redis.Redis("127.0.0.1", port) as stranger, pytest.raises(redis.AuthenticationError):
            stranger.ping()
        (folder / "secrets/redis_password").write_text("wrong")
        assert shell(health_check).returncode != 0
