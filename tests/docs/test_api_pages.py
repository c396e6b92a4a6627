"""docs/api is what the code says. The pages are made from the source, so these tests also ask the running code."""

import importlib
import inspect
import re

import pytest

from tests.support import surface
from tests.support.api_pages import FOLDER, pages
from zzol_relay import Relay

pytestmark = pytest.mark.docs


def test_the_pages_are_up_to_date():
    saved = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.glob("*.md") if path.name != "index.md"}
    made = pages()
    outdated = sorted(name for name in saved | made if saved.get(name) != made.get(name))
    assert not outdated, "run: python -m tests.support.api_pages"


def test_every_public_name_has_its_heading():
    headings = set(re.findall(r"(?m)^#+ (.*)", "\n".join(pages().values())))
    modules = [importlib.import_module(f"zzol_relay{suffix}") for suffix in surface.MODULES]
    assert {name for module in modules for name in module.__all__} - headings == {"__version__"}


def test_the_relay_has_each_method_and_tool_with_all_parameters():
    sections = dict(re.findall(r"(?m)^#+ (\S+)\n((?:(?!#+ ).*\n)*)", pages()["relay.md"]))
    relay = Relay("sqlite:////never/opened.db", redis_url="unix:///never/opened.sock")
    relay.stop()
    tools = {name: value for name, value in vars(relay).items() if ".operations." in type(value).__module__}
    assert {name for name in tools if f"relay.{name}" not in sections} == {"consumer_dead_letters"}
    methods = {name: value for name, value in vars(Relay).items() if inspect.isfunction(value) and name[0] != "_"}
    assert len(methods) > 20
    for name, method in methods.items():
        for parameter in inspect.signature(method).parameters:
            assert re.search(rf"\b{parameter}\b", sections[f"Relay.{name}"]), (name, parameter)
