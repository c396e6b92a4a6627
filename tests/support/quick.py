"""The pytest plugin of ``make quick``: one kind of each server, no child programs, and few generated examples."""

import hypothesis
import pytest

_USUAL = {"_database_kind": "mariadb", "engine_driver": "pymysql", "redis_kind": "redis"}


def pytest_configure() -> None:
    hypothesis.settings.register_profile("quick", hypothesis.settings(), max_examples=15)
    hypothesis.settings.load_profile("quick")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    def is_quick(item: pytest.Function) -> bool:
        given = item.callspec.params if hasattr(item, "callspec") else {}
        usual = all(given.get(name, kind) == kind for name, kind in _USUAL.items())
        return usual and "run_child" not in item.fixturenames

    config.hook.pytest_deselected(items=[item for item in items if not is_quick(item)])
    items[:] = filter(is_quick, items)
