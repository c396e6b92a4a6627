"""Users and sessions in the database of a test."""

from importlib import import_module
from types import SimpleNamespace

from django.apps import apps
from django.conf import settings
from django.contrib import auth
from django.db import connection


def create_tables():
    with connection.schema_editor() as editor:
        for name in ("contenttypes.ContentType", "auth.Permission", "auth.Group", "auth.User", "sessions.Session"):
            editor.create_model(apps.get_model(name))


def log_in(name, **fields):
    """A request with a new session of this user. Its ``cookie`` is the header of the browser."""
    user, _ = auth.get_user_model().objects.get_or_create(username=name, defaults=fields)
    request = SimpleNamespace(session=import_module(settings.SESSION_ENGINE).SessionStore(), user=user, META={})
    auth.login(request, user)
    request.session.save()
    request.cookie = f"{settings.SESSION_COOKIE_NAME}={request.session.session_key}"
    return request
