"""Django in the process of the tests.

Django can be set up only once, so that happens on import, without a database. ``project`` gives it the servers of one
test and takes them away afterwards. The plugin of pytest-django is switched off: it would act on all other tests too.
"""

from contextlib import ExitStack

import django
import pytest
from django.conf import settings
from django.db import connections

from loadtest.harness.django_setup import using_django
from tests.conftest import FAST
from tests.django.project import settings as project_settings
from tests.support import timeouts

if not settings.configured:
    # Unlike a module of settings, this leaves the time zone of the process alone.
    _given = {name: value for name, value in vars(project_settings).items() if name.isupper()}
    settings.configure(**_given | {"DATABASES": {}})
    django.setup()


@pytest.fixture
def configure(redis_server, _relays):
    """``configure(databases, *outboxes, **django_settings)``. An outbox is a dict of ZZOL_RELAY."""
    current = _relays.enter_context(ExitStack())

    def apply(databases, *outboxes, **others):
        usual = {"streams": ["room"], "redis_url": redis_server.url, **FAST}
        setting = [timeouts.settings_with(usual | each) for each in outboxes or [{}]]
        current.close()
        current.enter_context(using_django(databases, ZZOL_RELAY=setting, **others))

    return apply


@pytest.fixture
def default_database(engine):
    """The entry of DATABASES for the test's database. With ``ON_MYSQLDB_TOO``, it has each driver in turn."""
    return project_settings.database(engine.url)


@pytest.fixture
def project(configure, default_database, relay_tables):
    """Django has the test's database, with the tables of the relay and of ``Order``, and a stream ``room``.

    ``project(**keys)`` changes keys of ZZOL_RELAY. The relay starts at the first event, as it does outside of tests.
    """
    from tests.django.project.shop.models import Order

    configure({"default": default_database})
    with connections["default"].schema_editor() as editor:
        editor.create_model(Order)
    return lambda **keys: configure({"default": default_database}, keys)


@pytest.fixture
def django_env(child_env):
    """Environment variables with which a program of ``run_child`` runs the test project."""
    return child_env | {"DJANGO_SETTINGS_MODULE": "tests.django.project.settings"}
