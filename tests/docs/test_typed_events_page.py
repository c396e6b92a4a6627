"""The code of docs/guides/typed-events.md."""

import json
import subprocess
import sys

import pytest

from tests.support.processes import ROOT
from zzol_relay.testing import run_consumers

pytestmark = pytest.mark.docs

PROJECT = {
    "dice/messages.py": "from tests.typed.models import *",
    "mysite/settings.py": """
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "zzol_relay.django", "apps.DiceConfig"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
ZZOL_RELAY = {"streams": ["room"]}
SECRET_KEY = "only for tests"
""",
    "mysite/asgi.py": """
from django.core.asgi import get_asgi_application
from dice.messages import Cheer, Roll
from zzol_relay.django import get_relay, with_hub
application = with_hub(get_asgi_application(), "room", publish=print, inputs={"room": Roll | Cheer})
relay = get_relay()
""",
}


async def test_the_snippets(page, relay_tables, capsys):
    page = page("guides/typed-events.md")
    await page.run()
    relay = page.names["relay"]
    error = capsys.readouterr().out.strip()
    try:
        await run_consumers(relay, timeout=60)
    finally:
        relay.stop()
        page.names["engine"].dispose()
    assert f"# {error}\n" in page.text
    assert sorted(capsys.readouterr().out.splitlines()) == ["ann 4", "bob 6"]


@pytest.mark.release
def test_django_declares_in_ready_and_prints_the_schema(page, tmp_path):
    page("guides/typed-events.md").write_programs(tmp_path)
    for name, code in PROJECT.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(code)
    manage = [sys.executable, "-m", "django", "zzol", "--settings=mysite.settings", f"--pythonpath={ROOT}"]
    done = subprocess.run([*manage, "schema", "mysite.asgi:relay"], cwd=tmp_path, capture_output=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert sorted(json.loads(done.stdout)["$defs"]) == ["Cheer", "Joined", "Roll", "Rolled"]
