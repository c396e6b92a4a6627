"""docs/reference/sessions.md explains this file."""

from sqlalchemy import create_engine

from zzol_relay import Relay, Settings, Stream

settings = Settings.load(cleanup_timezone="Asia/Seoul", redis_timeout=0.5)
engine = create_engine(settings.database_url)
relay = Relay(engine, [Stream(name="room", shards=4)], settings=settings)
print(settings)  # passwords are masked
