"""A project with two outboxes. ``DATABASE_URL`` may be a SQLite URL. The second database is always SQLite."""

import os

from loadtest.harness.django_setup import database_entry

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["zzol_relay.django", "town"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
DATABASES = {
    "default": database_entry(os.environ["DATABASE_URL"]),
    "billing": database_entry("sqlite:///billing.sqlite3") | {"TEST": {"NAME": "test_billing.sqlite3"}},
}
if os.environ["DATABASE_URL"].startswith("sqlite"):
    DATABASES["default"]["TEST"] = {"NAME": "test_default.sqlite3"}
ZZOL_RELAY = [
    {"database": "billing", "streams": ["tasks.invoices"], "redis_url": os.environ["REDIS_URL"], "key_prefix": "b"},
    {
        "streams": {"room": {"groups": True}, "visit": {"groups": True}},
        "recurring": [{"channel": "room:all", "type": "reset", "cron": "0 4 * * *"}],
        "redis_url": os.environ["REDIS_URL"],
    },
]
TASKS = {"default": {"BACKEND": "zzol_relay.django.tasks.Backend", "QUEUES": ["default", "invoices"]}}
