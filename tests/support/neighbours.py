"""Makes Redis list another deployment."""

import json

import redis


def list_production(client: redis.Redis, stream: str) -> None:
    """List a deployment that has the default ``source``, the database "production" and this stream."""
    record = {"id": "p", "database": "production", "source": "zzol-relay", "process": "p", "streams": [stream]}
    client.set("zzol:deployments", json.dumps([{**record, "at": client.time()[0]}]))
