"""docs/reference/consumer-reference.md explains this file."""

from sqlmodel import Field, Session, SQLModel, create_engine, select

from zzol_relay import Relay, Stream


class Player(SQLModel, table=True):
    name: str = Field(primary_key=True)
    wins: int = 0


engine = create_engine("mysql+pymysql://app:secret@127.0.0.1/game")
relay = Relay(engine, [Stream(name="results", groups=True)], redis_url="redis://127.0.0.1:6379/0")


@relay.consumer("ranking", stream="results", session_class=Session)
def count_win(session, event):
    winner = session.exec(select(Player).where(Player.name == event.data["winner"]).with_for_update()).one()
    winner.wins += 1
