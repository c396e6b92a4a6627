"""The tasks framework of the installed Django."""

from importlib import import_module

import django

from tests.support.requirements import require_module

FRAMEWORK = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"


def require_tasks():
    require_module(FRAMEWORK)
    return import_module(FRAMEWORK)
