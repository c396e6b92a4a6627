"""The settings of ``channels_server``: our layer, and channels_redis as the layer ``native``."""

import os

from loadtest.harness.django_setup import database_entry
from tests.adapters.programs.steps import STREAM

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = ["zzol_relay.django", "tests.adapters.programs"]
ROOT_URLCONF = "tests.adapters.programs.channels_server"
USE_I18N = False
LOGGING_CONFIG = None
DATABASES = {"default": database_entry(os.environ["DATABASE_URL"])}
ZZOL_RELAY = {"streams": [STREAM], "worker": "NO_WORKER" not in os.environ}
CHANNEL_LAYERS = {
    "default": {"BACKEND": "zzol_relay.django.channels.ChannelLayer", "CONFIG": {"stream": STREAM}},
    "native": {
        "BACKEND": "channels_redis.core.RedisChannelLayer",
        # The default timeout of redis-py 8 would end its blocking reads.
        "CONFIG": {"hosts": [{"address": os.environ["ZZOL_REDIS_URL"], "socket_timeout": None}], "capacity": 10_000},
    },
}
