"""Import an application's relay from a ``MODULE:NAME`` argument, and run it on an event loop."""

from __future__ import annotations

import ast
import asyncio
import functools
import importlib
import inspect
import os
import sys
import threading
from concurrent.futures import Future
from types import ModuleType
from typing import Any, NamedTuple

from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError, RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.cli import logs
from zzol_relay.cli.failures import Exit
from zzol_relay.consumers.default_executor import size_default_executor

_log = get_logger(logs.IMPORT_LOGGER)


class _Arguments(NamedTuple):
    positional: list[Any]
    keywords: dict[str, Any]


def import_relay(application: str, *, example: str) -> Relay:
    """Import the relay that ``MODULE:NAME`` refers to, or raise ``ConfigurationError`` if there is none.

    NAME can be a relay, an application that has a relay, or a factory for either, such as ``create_app`` or
    ``create_app('live')``. ``example`` is a module name for the error message, and should match the command's help.
    """
    module_name, _, expression = application.partition(":")
    name, parenthesis, _ = expression.partition("(")
    if not all(part.isidentifier() for part in (*module_name.split("."), name)):
        file = f"{example.replace('.', '/')}.py"
        raise ConfigurationError(f"name the application as MODULE:NAME, such as {example}:relay for {file}")
    arguments = _arguments_in(expression) if parenthesis else None
    try:
        with logs.preserve_logging():
            return _relay_in(_import(module_name), f"{module_name}:{name}", arguments)
    except RelayError:
        raise
    except Exception:
        _log.exception("could not import the application", extra={"application": module_name})
        raise SystemExit(Exit.FAILED) from None


def _arguments_in(expression: str) -> _Arguments:
    problem = "call a factory with literal arguments only, as in \"app:create_app('live', debug=False)\""
    try:
        call = ast.parse(expression, mode="eval").body
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
            raise ConfigurationError(problem)
        positional = [ast.literal_eval(each) for each in call.args]
        keywords = {each.arg: ast.literal_eval(each.value) for each in call.keywords if each.arg}
    except (SyntaxError, TypeError, ValueError):
        raise ConfigurationError(problem) from None
    if len(keywords) != len(call.keywords):
        raise ConfigurationError(problem)
    return _Arguments(positional, keywords)


def _relay_in(module: ModuleType, application: str, arguments: _Arguments | None) -> Relay:
    module_name, _, name = application.partition(":")
    target = getattr(module, name, None)
    # callable() can't identify a factory, because WSGI and ASGI applications are callable too.
    is_function = inspect.isroutine(target) or isinstance(target, functools.partial)
    if is_function or (target is not None and arguments is not None):
        return _call_factory(target, application, arguments or _Arguments([], {}))
    if (relay := _relay_of(target)) is not None:
        return relay
    problem = f"{application} is not a Relay" if hasattr(module, name) else f"{module_name} has no {name!r}"
    relays = [f"{module_name}:{each}" for each, value in vars(module).items() if isinstance(value, Relay)]
    advice = f"try {' or '.join(relays)}" if relays else "write 'relay = Relay(...)' at the top level of the module"
    raise ConfigurationError(f"{problem}; {advice}")


def _call_factory(factory: Any, application: str, arguments: _Arguments) -> Relay:
    if inspect.iscoroutinefunction(factory):
        raise ConfigurationError(
            f"{application} is an async function; name a Relay, or a factory defined with a plain def"
        )
    try:
        inspect.signature(factory, follow_wrapped=False).bind(*arguments.positional, **arguments.keywords)
    except TypeError as error:
        raise ConfigurationError(f"{application} is not a Relay, and cannot be called as a factory: {error}") from None
    except ValueError:
        # Wrappers implemented in C, such as functools.cache, have no signature to check.
        pass
    result = factory(*arguments.positional, **arguments.keywords)
    relay = _relay_of(result)
    if relay is None:
        raise ConfigurationError(
            f"the factory {application} returned {type(result).__name__}, which is not a Relay and contains none;"
            " return a Relay, a Flask application with a FlaskRelay, or an application with app.state.relay"
        )
    return relay


def _relay_of(target: object) -> Relay | None:
    if isinstance(target, Relay):
        return target
    # FastAPI and Starlette keep an application's objects in app.state.
    in_state = getattr(getattr(target, "state", None), "relay", None)
    if isinstance(in_state, Relay):
        return in_state
    # Flask is optional, so use the extension only if the application has imported it.
    extension = sys.modules.get("zzol_relay.flask.extension")
    return None if extension is None else extension.relay_of(target)


def _import(name: str) -> ModuleType:
    # sys.path contains the directory of the zzol-relay script, but not the working directory.
    sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        # Distinguish a missing "game" or "game.app" from a missing dependency that game.app imports.
        is_missing = f"{name}.".startswith(f"{error.name}.")
        if is_missing:
            raise ConfigurationError(
                f"there is no module {name}; check its name, run this in your project's folder, or set PYTHONPATH"
            ) from None
        raise


class RelayOnLoop:
    """Runs a relay with ``async with relay:``, which supports both sync and async consumers.

    The event loop runs on its own thread, so the worker still notices signals when a handler blocks the loop.
    """

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._stopping: Future[None] = Future()
        # Make the future uncancelable. Otherwise, a handler that ends the loop with sys.exit() would cancel it.
        self._stopping.set_running_or_notify_cancel()
        self._running = threading.Lock()

    def run(self) -> None:
        """Start the relay, and block until ``stop`` is called."""
        with self._running:
            if not self._stopping.done():
                asyncio.run(self._run())

    def stop(self) -> None:
        """Stop the relay and wait for it. Call this only once, from a different thread than ``run``."""
        self._stopping.set_result(None)
        with self._running:
            self._relay.stop()

    async def _run(self) -> None:
        process = process_of(self._relay)
        engine = process.engine
        size_default_executor(asyncio.get_running_loop(), process.consumers.declared.values(), self._relay.settings)
        try:
            async with self._relay:
                await asyncio.wrap_future(self._stopping)
        finally:
            if isinstance(engine, AsyncEngine):
                # An async engine's connections can only be closed on the loop that opened them.
                await engine.dispose()
