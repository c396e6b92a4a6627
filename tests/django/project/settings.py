"""The settings of the test project. A program of ``run_child`` finds its servers in the variables of ``child_env``."""

import json
import os

from sqlalchemy import make_url


def database(url):
    """An entry of DATABASES. The URL's scheme chooses the driver."""
    url = make_url(url)
    if url.get_backend_name() == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database}
    return {
        "ENGINE": "tests.django.project.pymysql" if "pymysql" in url.drivername else "django.db.backends.mysql",
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password or "",
        "HOST": url.host,
        "PORT": url.port,
    }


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
