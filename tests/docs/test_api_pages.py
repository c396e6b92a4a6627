"""docs/api is what the code says. The pages are made from the source, so these tests also ask the running code."""

import ast
import builtins
import importlib
import inspect
import re

import pytest

from docs.generators.api_docstrings import parse
from docs.generators.api_pages import FOLDER, documented_methods, pages
from docs.generators.api_source import exported
from tests.support import surface
from zzol_relay import Relay

pytestmark = pytest.mark.docs


def test_the_pages_are_up_to_date():
    saved = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.glob("*.md") if path.name != "index.md"}
    made = pages()
    outdated = sorted(name for name in saved | made if saved.get(name) != made.get(name))
    assert not outdated, "run: python -m docs.generators.api_pages"


def test_every_public_name_has_its_heading():
    headings = set(re.findall(r"(?m)^#+ (.*)", "\n".join(pages().values())))
    modules = [importlib.import_module(f"zzol_relay{suffix}") for suffix in surface.MODULES]
    assert {name for module in modules for name in module.__all__} - headings == {"__version__"}


def test_the_relay_has_each_method_and_tool_with_all_parameters():
    sections = dict(re.findall(r"(?m)^#+ (\S+)\n((?:(?!#+ ).*\n)*)", pages()["relay.md"]))
    relay = Relay("sqlite:////never/opened.db", redis_url="unix:///never/opened.sock")
    relay.stop()
    packages = ("zzol_relay.operations.", "zzol_relay.dead_letters.")
    tools = {name: value for name, value in vars(relay).items() if type(value).__module__.startswith(packages)}
    assert {name for name in tools if f"relay.{name}" not in sections} == {"consumer_dead_letters"}
    methods = {name: value for name, value in vars(Relay).items() if inspect.isfunction(value) and name[0] != "_"}
    methods = {name: method for name, method in methods.items() if ":meta private:" not in method.__doc__}
    assert len(methods) > 20
    for name, method in methods.items():
        for parameter in inspect.signature(method).parameters.keys() - {"self"}:
            assert re.search(rf"\b{parameter}\b", sections[f"Relay.{name}"]), (name, parameter)


def docstrings():
    """Each public class, function and method, as its running object and its parsed docstring."""
    for suffix in surface.MODULES:
        module = importlib.import_module(f"zzol_relay{suffix}")
        for each in exported(module.__name__):
            thing = getattr(module, each.name)
            yield thing, parse(each.docstring)
            if isinstance(each.node, ast.ClassDef):
                for method in documented_methods(each):
                    yield getattr(thing, method.name), parse(method.docstring)


def test_a_list_of_arguments_names_those_of_the_signature_in_order():
    listing = [(thing, docstring) for thing, docstring in docstrings() if docstring.arguments]
    assert len(listing) > 50
    for thing, docstring in listing:
        listed = [item.name.lstrip("*") for item in docstring.arguments]
        if thing is Relay:
            listed.remove("redis_url")  # One of **options.
        assert listed == [name for name in inspect.signature(thing).parameters if name != "self"], thing


def test_each_listed_exception_is_built_in_or_has_a_link():
    listed = {item.name for _, docstring in docstrings() for item in docstring.raises}
    linked = set(re.findall(r"(?m)^- \[(\w+)]\(", "\n".join(pages().values())))
    assert "SchemaError" in listed
    assert listed - linked - set(vars(builtins)) == set()


def test_the_two_types_named_connection_link_to_their_own_classes():
    made = pages()
    assert "[Connection](https://docs.sqlalchemy.org/" in made["relay.md"]
    assert "hub.md#connection" not in made["relay.md"]
    assert "**connection** ([Connection](#connection))" in made["hub.md"]
