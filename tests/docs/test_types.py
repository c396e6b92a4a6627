"""A user's strict mypy accepts the Python of the manual.

Most examples leave out their own annotations, so mypy does not ask for those, but it checks each call. The dice game
and the card game have them all. Django's examples need the settings of a project, and are left out.
"""

import os
import re
import shutil
import subprocess
import sys
import textwrap

import pytest

from tests.support.pages import Page
from tests.support.processes import ROOT

pytestmark = [pytest.mark.docs, pytest.mark.release]

CONFIG = """
[mypy]
strict = True
follow_imports = silent
ignore_missing_imports = True

[mypy-pages.*]
disable_error_code = no-untyped-def, no-untyped-call, var-annotated, type-arg, name-defined, no-redef

# Their base classes have no types: db.Model is made at run time, ddtrace is not installed, and centrifuge has none.
[mypy-pages.docs_tutorials_existing_app_flask_game,pages.docs_reference_frameworks_flask_scores]
disallow_subclassing_any = False

[mypy-pages.docs_reference_special_setups_datadog_filter,pages.README_player]
disallow_subclassing_any = False
"""
KNOWN_TO_SNIPPETS = """
from datetime import datetime, timedelta
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session
from zzol_relay import *
from zzol_relay.hub import *
engine: Engine
session: Session
relay: Relay
hub: Hub
"""
KNOWN_TO_FLASK_SNIPPETS = """
from zzol_relay.flask import Emitter, FlaskRelay
relay: FlaskRelay
emitter: Emitter
"""
DURATIONS = """
relay = Relay("sqlite://", [Stream(name="a", retention="10m", keep=timedelta(days=7))], retention=timedelta(days=2))
relay.webhook("a", stream="a", url="http://127.0.0.1", timeout=timedelta(seconds=3))
seconds: float = relay.streams["a"].retention
Stream(name="a", kept="7d")  # type: ignore[call-arg]
"""
"""What docs/reference/settings.md allows. A wrong name is still found, or mypy would report the unused comment."""
TYPED_EVENTS = """
from typing import Any, assert_type
from pydantic import BaseModel

class Rolled(BaseModel):
    points: int

@relay.consumer("typed", stream="room")
def typed(session: Session, event: InboundEvent[Rolled]) -> None:
    assert_type(event.data.points, int)
    event.data.pints  # type: ignore[attr-defined]

@relay.consumer("bare", stream="room")
def bare(session: Session, event: InboundEvent) -> None:
    assert_type(event.data, Any)
    assert_type(InboundEvent("room:A", "rolled", Rolled(points=4), entry_id="1-0").data, Rolled)
    made = InboundEvent("room:A", "closed", entry_id="1-0")
    typed(session, made)
    relay.record(session, event)
"""
"""It lies outside of the pages, so that all strict checks apply."""


def write_examples(folder):
    (folder / "typed_events.py").write_text(KNOWN_TO_SNIPPETS + TYPED_EVENTS)
    for name in ("tutorials/game.md", "tutorials/game-tests.md"):
        Page(name).write_programs(folder)
    examples = {"durations": KNOWN_TO_SNIPPETS + DURATIONS}
    manual = [path for path in (ROOT / "docs").rglob("*.md") if {"api", "node_modules"}.isdisjoint(path.parts)]
    assert ROOT / "docs/guides/consumers.md" in manual
    for path in [ROOT / "README.md", *manual]:
        if path.name.startswith(("django", "game")) or path.parent.name in ("cards", "arena"):
            continue
        page = Page(str(path))
        title = str(path.relative_to(ROOT).with_suffix(""))
        examples |= {f"{title} {name}": code for name, code in page.programs.items()}
        snippets = textwrap.indent("\n".join(code for _, code in page._snippets), "    ")
        known = KNOWN_TO_FLASK_SNIPPETS if path.name == "existing-app.md" else KNOWN_TO_SNIPPETS
        examples[title] = f"{known}async def snippets() -> None:\n    pass\n{snippets}"
    for path in (ROOT / "docs/examples").rglob("*.py"):
        if path.parent.name == "cards":
            # Its modules import each other by name. Its page only shows parts of them.
            is_also_the_guides = (folder / path.name).exists()
            shutil.copy(path, folder / f"cards_{path.name}" if is_also_the_guides else folder)
        elif path.parent.name not in ("guides", "arena"):  # They are checked with their pages, and by make check.
            examples[f"example {path.name}"] = path.read_text(encoding="utf-8")
    (folder / "pages").mkdir()
    for package in ("pages", "game"):
        (folder / package / "__init__.py").touch()
    for name, code in examples.items():
        module = re.sub(r"\W", "_", name.removesuffix(".py"))
        (folder / "pages" / f"{module}.py").write_text(code, encoding="utf-8")


@pytest.mark.timeout(600)
def test_mypy_accepts_the_examples(tmp_path):
    write_examples(tmp_path)
    (tmp_path / "mypy.ini").write_text(CONFIG)
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--cache-dir", ROOT / "build/mypy-of-examples", "--pretty", "."],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=580,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
