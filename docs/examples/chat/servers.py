"""Run a temporary database and Redis, and print the settings for app.py."""

import secrets

from zzol_relay.embedded import RedisServer, start_database

with start_database() as database, RedisServer() as redis:
    print(f"export ZZOL_DATABASE_URL='{database.url}' ZZOL_REDIS_URL='{redis.url}' CHAT_SECRET={secrets.token_hex()}")
    while True:
        input("Redis is running. Press Enter to stop it and erase its data.\n")
        redis.stop()
        input("Redis is stopped. Press Enter to start it again.\n")
        redis.start()
