"""docs/clients/godot.md works as written, and the example plays the dice game beside a browser."""

import re
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.hub.godot.games import MAX_WAIT, run_godot
from tests.support.browser import launch_options
from tests.support.outbox import column
from tests.support.pages import Page
from tests.support.project import Project
from tests.support.web import answers

pytestmark = [pytest.mark.browsers, pytest.mark.timeout(300)]

SCENE = """[gd_scene format=3]
[ext_resource type="Script" path="res://first.gd" id="1"]
[ext_resource type="Script" path="res://addons/zzol_relay/relay_client.gd" id="2"]
[node name="Node" type="Node"]
script = ExtResource("1")
[node name="Relay" type="Node" parent="."]
script = ExtResource("2")
"""
SCREEN = """
    var scores = game.current_scene.get_node("%Scores")
    return [range(scores.item_count).map(scores.get_item_text), game.current_scene.get_node("%News").text]
"""


def block(page, language):
    return re.search(rf"```{language}\n(.*?)```", page.text, re.DOTALL)[1]


def test_the_first_event(project, port, tmp_path, run_child):
    page = Page("clients/godot.md")
    server = Project(tmp_path, page, run_child).start("zzol-relay serve", "--port", str(port))
    token = server.wait_for_line("  Token  ", MAX_WAIT).split()[1]
    folder = shutil.copytree(project, tmp_path / "project")
    script = block(page, "gdscript").replace("paste the token here", token).replace("8000", str(port))
    (folder / "first.gd").write_text(script)
    (folder / "first.tscn").write_text(SCENE)
    try:
        with run_godot(folder, "first.tscn") as godot:
            godot.wait_for_line(block(page, "text").strip(), MAX_WAIT)
            assert not godot.errors
    finally:
        # Let the server delete its data.
        server.close(MAX_WAIT)


def test_the_dice_game(game, port, tmp_path, engine, redis_server, run_child):
    url = engine.url.set(drivername="mysql+asyncmy").render_as_string(hide_password=False)
    servers = {"mysql+asyncmy://app:secret@127.0.0.1/game": url, "redis://127.0.0.1:6379/0": redis_server.url}
    backend = Project(tmp_path, Page("tutorials/game.md", servers | {"8000": str(port)}), run_child)
    backend.run("alembic init")
    backend.page.write_programs(tmp_path)
    backend.install_libraries()
    (tmp_path / "static/index.html").write_text(block(backend.page, "html"))
    for command in ("zzol-relay migrate", "alembic revision", "alembic upgrade"):
        backend.run(command)

    def press(button):
        game.run("game.current_scene.get_node(button).pressed.emit()", button=f"%{button}")

    def scores():
        return column(engine, "SELECT CONCAT(player, ': ', score) FROM seat ORDER BY player")

    # Godot starts first, so its first requests for a token fail.
    code = """
        game.change_scene_to_file("res://dice.tscn")
        await game.scene_changed
        game.current_scene.server = server
        game.current_scene.get_node("%Name").text = "Ann"
    """
    game.run(code, server=f"http://127.0.0.1:{port}")
    press("Join")
    game.wait(lambda: "Trying again" in game.run('return game.current_scene.get_node("%Status").text'))
    answers(backend.start("uvicorn"), port)
    game.wait(lambda: game.run(SCREEN), [["ann: 0"], ""])

    with sync_playwright() as playwright, playwright.chromium.launch(**launch_options()) as browser:
        bob = browser.new_page()
        bob.goto(f"http://127.0.0.1:{port}/?player=bob")
        expect(bob.locator("li")).to_have_text(["ann: 0", "bob: 0"], timeout=1000 * MAX_WAIT)
        press("Roll")
        expect(bob.locator("output")).to_contain_text("ann rolled", timeout=1000 * MAX_WAIT)
        bob.click("#roll")
        expect(bob.locator("output")).to_contain_text("bob rolled", timeout=1000 * MAX_WAIT)
        game.wait(lambda: game.run(SCREEN), [scores(), bob.inner_text("output")])
        press("Cheer")
        expect(bob.locator("output")).to_have_text("ann cheered", timeout=1000 * MAX_WAIT)
        game.wait(lambda: game.run(SCREEN), [scores(), "ann cheered"])
