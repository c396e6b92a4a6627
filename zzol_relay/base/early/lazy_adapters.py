"""Attaches adapters of ``zzol_relay.compat`` to current modules, classes and functions, without importing them.

``compat.old_names`` is the list of what is attached. An adapter is named by its path in ``compat``, such as
``"events.OldEvent"``, and is imported on its first use. Type checkers and the API pages see none of this.
``advice`` is the part of a deprecation warning that says what to use instead.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar

C = TypeVar("C", bound=type)


_pending_registrations: dict[str, Any] = {}
"""By the path of a class: the class, or the function that adapts it. Whichever comes second does the work.

A thread may define the class while another still imports ``old_names``. ``setdefault`` is atomic, and needs no lock.
"""


def load(adapter: str) -> Any:
    """Import ``"module.name"`` from ``compat``."""
    module, _, name = adapter.rpartition(".")
    return getattr(importlib.import_module(f"zzol_relay.compat.{module}"), name)


def when_defined(path: str, adapt: Callable[[Any], None]) -> None:
    """Call ``adapt(cls)`` for a class that is not imported yet. It needs the decorator ``with_old_names``."""
    first = _pending_registrations.setdefault(path, adapt)
    if isinstance(first, type):
        adapt(first)


def with_old_names(cls: C) -> C:
    """Adapt a class as ``when_defined`` has asked, before anybody can use it."""
    first = _pending_registrations.setdefault(f"{cls.__module__}.{cls.__name__}", cls)
    if not isinstance(first, type):
        first(cls)
    return cls


def add_names(module: str, adapters: str, /, **advice: str) -> None:
    """Let ``module`` offer these names of the module ``adapters``. Each use warns, with its advice."""
    namespace = vars(sys.modules[module])
    find_others = namespace.get("__getattr__")

    def find(name: str) -> Any:
        if name in advice:
            load("deprecation.deprecated")(f"{module}.{name}", advice[name])
            return load(f"{adapters}.{name}")
        if find_others is not None:
            return find_others(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    namespace["__getattr__"] = find


def add_module(module: str, adapters: str, advice: str) -> None:
    """Let ``import module`` work again, with the names in ``__all__`` of the module ``adapters``."""

    def find(name: str) -> Any:
        if name.startswith("_") or name not in load(f"{adapters}.__all__"):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        load("deprecation.deprecated")(module, advice)
        return load(f"{adapters}.{name}")

    sys.modules[module] = ModuleType(module)
    vars(sys.modules[module])["__getattr__"] = find
    package, _, name = module.rpartition(".")
    setattr(sys.modules[package], name, sys.modules[module])


def add_members(owner: type, adapter: str, /, **advice: str) -> None:
    """Give ``owner`` these methods and properties of the class ``adapter``. Each use warns, with its advice."""
    for name, text in advice.items():
        setattr(owner, name, OldMember(f"{owner.__name__}.{name}", adapter, text))
    setattr(owner, "__dir__", _current_names)  # noqa: B010


def _current_names(self: object) -> list[str]:
    """``dir()`` without the old names.

    ``Mock(spec=hub)`` and debuggers read all that ``dir()`` lists. That must neither warn nor start an adapter.
    """
    return [name for name in object.__dir__(self) if not isinstance(getattr(type(self), name, None), OldMember)]


class OldMember:
    # A descriptor for each name, because __getattr__ would slow down all attributes of the class. It has no docstring,
    # so Sphinx leaves it out.

    def __init__(self, path: str, adapter: str, advice: str) -> None:
        self._path, self._adapter, self._advice = path, adapter, advice

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            # Tools that list the members of a class must neither warn nor import the adapter.
            return self
        load("deprecation.deprecated")(self._path, self._advice)
        return self.definition().__get__(instance, owner)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """A call through the class, such as that of a class method."""
        load("deprecation.deprecated")(self._path, self._advice)
        return getattr(load(self._adapter), self._path.partition(".")[2])(*args, **kwargs)

    def definition(self) -> Any:
        return inspect.getattr_static(load(self._adapter), self._path.partition(".")[2])


def add_arguments(owner: object, name: str, adapter: str, when: Callable[..., bool] | None = None) -> None:
    """Let the function ``name`` of a class or module take its old arguments too.

    A call that does not fit the current parameters goes to ``adapter(current_function, *args, **kwargs)``, which warns.
    If that does not fit either, the caller gets the current ``TypeError``. ``when(*args, **kwargs)`` picks out old
    calls that would fit the current parameters.
    """
    current_function = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        if when is not None and when(*args, **kwargs):
            return load(adapter)(current_function, *args, **kwargs)
        try:
            return current_function(*args, **kwargs)
        except TypeError as error:
            if not _is_old_call(error, adapter, args, kwargs):
                raise
        return load(adapter)(current_function, *args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    wrapper: Any = functools.wraps(current_function)(
        call_async if inspect.iscoroutinefunction(current_function) else call
    )
    wrapper._adapter = adapter
    setattr(owner, name, wrapper)


def add_factory(owner: Any, name: str, adapter: str, when: Callable[..., bool]) -> None:
    """The coroutine method ``name`` was once a plain one that made a handler: ``adapter(self, *args, **kwargs)``.

    An ``async def`` cannot return that. So each object gets a ``partial``, which still counts as a coroutine function.
    """
    init = owner.__init__

    class CompatDispatcher(functools.partial[Any]):
        def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
            return (load(adapter) if when(*args, **kwargs) else self.func)(*self.args, *args, **kwargs)

    @functools.wraps(init)
    def init_with_factory(self: object, /, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        dispatcher = CompatDispatcher(getattr(type(self), name), self)
        for attribute in functools.WRAPPER_ASSIGNMENTS:
            setattr(dispatcher, attribute, getattr(dispatcher.func, attribute))
        setattr(self, name, dispatcher)

    owner.__init__ = init_with_factory


def _is_old_call(error: TypeError, adapter: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    if error.__traceback__ is None or error.__traceback__.tb_next is not None:
        return False  # The arguments did fit: the error comes from inside the function.
    try:
        inspect.signature(load(adapter)).bind(None, *args, **kwargs)
    except TypeError:
        return False
    return True
