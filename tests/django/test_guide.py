"""The guestbook of docs/tutorials/django.md, built, run and broken as the guide says."""

import re
import shutil

import pytest
from playwright.async_api import expect

from tests.support.chromium import _chromium, browser  # noqa: F401 - fixtures
from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import installed
from tests.support.outbox import column
from tests.support.pages import Page
from tests.support.requirements import require_mysqlclient
from tests.support.web import answers
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release]

SLOW = 60_000
_IN_PROJECT = "import os, runpy, sys; os.chdir(sys.argv.pop(1)); sys.path.insert(0, ''); "
_SET_UP = """
import os, sys
from django.core.management import execute_from_command_line as manage
os.chdir(sys.argv[1]); sys.path.insert(0, ""); os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
for command in ("makemigrations notes", "migrate", "createsuperuser --noinput --username ann --email ann@example.org"):
    manage(["manage.py", *command.split()])
"""
_START = """
import os, sys
from django.core.management import call_command
os.chdir(sys.argv[1])
call_command("startproject", "mysite")
os.chdir("mysite")
call_command("startapp", "notes")
"""


def write_files(project, url, redis_url):
    given = {'"guestbook"': url.database, '"app"': url.username, '"secret"': url.password or "", "3306": url.port}
    servers = {example: repr(real) for example, real in given.items()} | {"redis://127.0.0.1:6379/0": redis_url}
    page = Page("tutorials/django.md", servers)
    for name, code in page.programs.items():
        with (project / name).open("a" if name.endswith("settings.py") else "w", encoding="utf-8") as file:
            file.write(code)
    with (project / "mysite/settings.py").open("a") as file:
        file.write('PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]\n')
    (project / "notes/templates").mkdir()
    (project / "notes/templates/book.html").write_text(re.search(r"```html\n(.*?)```", page.text, re.DOTALL)[1])
    shutil.copytree(installed("node_modules/centrifuge/dist"), project / "notes/static/node_modules/centrifuge/dist")


@ON_ONE_DATABASE
@pytest.mark.timeout(240)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_guide(browser, run_child, tmp_path, engine, redis_server):  # noqa: F811
    require_mysqlclient()
    project, port = tmp_path / "mysite", free_port()
    run_child(_START, str(tmp_path)).output(60)
    write_files(project, engine.url, redis_server.url)
    run_child(_SET_UP, str(project), DJANGO_SUPERUSER_PASSWORD="of ann").output(120)

    def run(module, *arguments):
        program = f"{_IN_PROJECT}runpy.run_module({module!r}, run_name='__main__')"
        return run_child(program, str(project), *arguments, ZZOL_CONSUMER_LEASE="1", ZZOL_CONSUMER_IDLE="1")

    async def write(text):
        await one.fill("[name=text]", text)
        await one.click("button")
        await expect(one.locator("[name=text]")).to_have_value("", timeout=SLOW)
        written.append(f"ann: {text}")

    async def both_see(words):
        for page in (one, other):
            await expect(page.locator("li")).to_have_text(written, timeout=SLOW)
            await expect(page.locator("#words")).to_have_text(str(words), timeout=SLOW)

    consumer, server = run("manage", "zzol_consumers"), run("uvicorn", "mysite.asgi:application", "--port", str(port))
    answers(server, port, 60)
    written, context = [], await browser.new_context(base_url=f"http://127.0.0.1:{port}")
    one, other = await context.new_page(), await context.new_page()
    await one.goto("/")
    await one.fill("[name=username]", "ann")
    await one.fill("[name=password]", "of ann")
    await one.click("[type=submit]")
    await expect(one.locator("output")).to_have_text("online", timeout=SLOW)
    await write("<b>before</b> the other ☕")
    await other.goto("/")
    await write("hello")
    await both_see(5)
    await expect(one.locator("#thanks")).to_have_text("Thank you, ann!", timeout=SLOW)
    assert column(engine, "SELECT DISTINCT channel FROM zzol_outbox_event WHERE event_type = 'thanked'") == ["user:#1"]

    consumer.kill()
    await write("nobody counts")
    consumer = run("manage", "zzol_consumers")
    await both_see(7)

    # The overview stays live although each answer ends.
    async with one.expect_response("**/relay/live"):
        await one.goto("/relay/")
    async with one.expect_response("**/relay/live", timeout=SLOW):
        await expect(one.locator("#link")).to_have_text("live", timeout=SLOW)
    await expect(one.locator("#link")).to_have_text("live", timeout=SLOW)
    await expect(one.locator("body")).to_contain_text("word-count", timeout=SLOW)
    await one.screenshot(path=tmp_path / "dashboard.png")
    await other.screenshot(path=tmp_path / "guestbook.png")

    admin = await context.new_page()
    await admin.goto("/admin/")
    await admin.click("#logout-form button")
    await expect(other.locator("output")).to_have_text("log in first", timeout=20_000)
    await other.fill("[name=text]", "too late")
    await other.click("button")
    await expect(other.locator("output")).to_contain_text("That failed", timeout=20_000)
    await expect(other.locator("[name=text]")).to_have_value("too late")
    await expect(one.locator("[name=password]")).to_be_visible(timeout=SLOW)

    for program in (consumer, server):
        program.kill(15)
    assert consumer.wait(30) == 0
    server.wait(30)
    assert "shutdown complete" in server.errors
    assert "Traceback" not in consumer.errors + server.errors
