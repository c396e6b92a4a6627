"""The settings of the test project. A program of ``run_child`` finds its servers in the variables of ``child_env``."""

import json
import os

from loadtest.harness.django_setup import database_entry as database

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["127.0.0.1", "localhost", "testserver"]
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django.contrib.sessions",
    "zzol_relay.django",
    "tests.django.project.shop",
]
ROOT_URLCONF = "tests.django.project.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_I18N = False
TIME_ZONE = "UTC"
LOGGING_CONFIG = None
DATABASES = {"default": database(os.environ["DATABASE_URL"])} if "DATABASE_URL" in os.environ else {}
ZZOL_RELAY = {"streams": ["room"], "redis_url": os.environ.get("REDIS_URL", "")} | json.loads(
    os.environ.get("RELAY_SETTING", "{}")
)
