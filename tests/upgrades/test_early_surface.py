"""All that 676a3a6 and release 0.1 offered is still there, or the dictionary of old names or the manual names it.

What they name works through ``zzol_relay.compat``, unless it stands under "What is not coming back".
"""

import importlib
import inspect
import re

import pytest
import typer

import zzol_relay
from tests.support import surface
from tests.support.releases import LISTS, ROOT
from zzol_relay.base import telemetry
from zzol_relay.base.early.lazy_adapters import OldMember, load
from zzol_relay.base.early.old_settings import OLD_SETTINGS

pytestmark = [pytest.mark.upgrades, pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")]

DICTIONARY = (ROOT / "zzol_relay" / "compat" / "README.md").read_text(encoding="utf-8")
UPGRADING = (ROOT / "zzol_relay/compat/UPGRADING.md").read_text(encoding="utf-8")
PAGE = DICTIONARY + UPGRADING.partition("\n## From release 0.1\n")[2].partition("\n## ")[0]
# These have their own folder, because their processes cannot run beside today's.
EARLY = sorted((LISTS / "early").glob("*.txt"))
WORD = re.compile(r"--?[a-z][\w-]*|/[\w/{}-]*|<\d>|\w[\w-]*")


def words(line):
    """``def zzol_relay.Relay.tail(stream)`` has the words zzol_relay, Relay and tail."""
    name = line.removeprefix("async ").partition(" ")[2].partition("(")[0]
    return tuple(WORD.findall(re.sub(r" (=|is a) .*|has the label|GET|POST", "", name)))


def quoted(text):
    return {word for code in re.findall(r"`([^`\n]+)`", text) for word in WORD.findall(re.sub("{.*?}", "{}", code))}


@pytest.fixture(scope="module")
def gone():
    """Each line that today's own names do not have, with the first of its words that has changed."""
    present = surface.read()
    known = {words(line)[:length] for line in present for length in range(1, 7)}
    promised = {line for path in EARLY for line in path.read_text(encoding="utf-8").splitlines()}
    assert len(EARLY) == 2
    found = {}
    for line in surface.broken(sorted(promised), present):
        its = words(line)
        found[line] = next((word for length, word in enumerate(its, 1) if its[:length] not in known), its[-1])
    # It is a list now, and has inherited these.
    return {line: word for line, word in found.items() if not ("RecordedEvents" in line and hasattr(list, word))}


def test_the_page_names_all_that_has_changed(gone):
    named = quoted(PAGE)
    named |= {f"ZZOL_{word.upper()}" for word in named}
    assert len(gone) > 300
    missing = [f"{word}: {line}" for line, word in gone.items() if word not in named]
    assert not missing, "\n".join(missing)


def test_all_that_has_changed_works_or_has_its_reason(gone):
    rows = re.findall(r"^\| (.*?) \| \S", PAGE.partition("## What is not coming back")[2], re.MULTILINE)
    retired = quoted(" ".join(rows))
    relay = zzol_relay.Relay("sqlite:////never/opened.db", redis_url="unix:///never/opened.sock")
    try:
        adapted = [*_beside_python(), *(found for line in gone for found in _in_python(line, relay))]
    finally:
        relay.stop()
    lacking = surface.broken(gone, adapted)
    # A class stays even if its constructor has gone.
    missing = [line for line in lacking if words(line)[-1] not in retired or line.startswith("name ")]
    assert not missing, "\n".join(missing)


def _in_python(line, relay):
    """The line, if it is about Python and holds."""
    kind, path = re.match(r"(?:async )?(\w+) ([^ (]*)", line).groups()
    if kind not in ("name", "attribute", "def", "error", "telemetry"):
        return
    *parents, name = path.split(".")
    owner = telemetry if kind == "telemetry" else {"relay": relay, "zzol_relay": zzol_relay}[parents.pop(0)]
    for parent in parents:
        if owner is zzol_relay and f".{parent}" in surface.MODULES:
            importlib.import_module(f"zzol_relay.{parent}")
        owner = getattr(owner, parent, None)
    thing = getattr(owner, name, None)
    if kind == "def" and thing is not None:
        yield from (line for each in _definitions(path, owner, name) if not surface.broken([line], [each]))
    elif kind == "name" and thing is not None:
        yield f"name {path} = {int(thing)}" if isinstance(thing, int) else f"name {path}"
    elif kind == "error" and thing is not None:
        yield from (f"error {path} is a {base.__name__}" for base in thing.__mro__)
    elif hasattr(owner, name):
        yield line
    elif inspect.isclass(owner):
        # Attributes that the constructor sets.
        yield from surface._members(path.rpartition(".")[0], owner)


def _definitions(path, owner, name):
    """The ways to call it: as it is, and through its adapter."""
    thing, stored = getattr(owner, name), inspect.getattr_static(owner, name, None)
    if isinstance(thing, OldMember):
        stored = thing.definition()
        thing = stored.__get__(None, owner)
    has_self = inspect.isclass(owner) and inspect.isfunction(thing) and not isinstance(stored, staticmethod)
    line = surface._function(path, thing, without_self=has_self)
    yield line
    if owner is zzol_relay.hub.Hub:
        # Only objects have these. In 676a3a6, Hub() was what release 0.1 called Rooms.
        if name == "websocket_handler":
            yield surface._function(path, load("hub.methods.websocket_handler"), without_self=True)
        elif name in ("members", "send"):
            yield surface._function(path, getattr(owner(), name))
    function = thing.__init__ if inspect.isclass(thing) else thing
    if adapter := getattr(function, "_adapter", None):
        skipped = 1 + (has_self or inspect.isclass(thing) or inspect.ismethod(thing))
        old = surface._function(path, load(adapter), without_self=skipped)
        yield f"{line.partition('(')[0]}({old.partition('(')[2]}"


def _beside_python():
    """The settings, commands, metrics and messages that ``compat`` adds."""
    for name in OLD_SETTINGS:
        value, variable = getattr(zzol_relay.Settings(), name), f"ZZOL_{name.upper()}"
        assert zzol_relay.Settings.load({}, **{name: value}) == zzol_relay.Settings.load({variable: str(value)})
        yield from (f"setting {name}", f"variable {variable}")
    yield from surface._command("zzol-relay", typer.main.get_command(load("commands.app")))
    for metric in load("metrics.OLD_METRICS"):
        yield f"metric {metric.name} is a {metric.kind}"
        yield from (f"metric {metric.name} has the label {label}" for label in metric.labels)
    yield from (f"message hub {name}" for name in surface._strings("zzol_relay.compat.hub", "[a-z]+"))
