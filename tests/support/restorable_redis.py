"""A Redis that can be restored from an older dump."""

import contextlib
import shutil
from collections.abc import Iterator

import redis

from zzol_relay.embedded import RedisServer


class RestorableRedis:
    """A Redis with a dump to go back to."""

    def __init__(self, server: RedisServer) -> None:
        self.server = server
        self.dump = server.directory / "data" / "dump.rdb"
        self.kept = server.directory / "kept.rdb"

    def client(self) -> redis.Redis:
        return redis.Redis.from_url(self.server.url, decode_responses=True)

    def save(self) -> None:
        with self.client() as client:
            client.save()
        shutil.copyfile(self.dump, self.kept)

    def come_back(self) -> None:
        self.server.kill()
        shutil.copyfile(self.kept, self.dump)
        self.server.start()


@contextlib.contextmanager
def restorable_redis() -> Iterator[RestorableRedis]:
    """A Redis that writes a dump only when you call ``save()``."""
    with RedisServer(config={"save": "86400 1000000"}) as server:
        yield RestorableRedis(server)
