"""docs/clients/private-data.md explains this file."""

import os

from pydantic import BaseModel
from sqlalchemy import String, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from zzol_relay import Relay, Stream
from zzol_relay.hub import Member, RefusedError, Rules, Tokens

engine = create_async_engine(os.environ["DATABASE_URL"])
sessions = async_sessionmaker(engine)
tokens = Tokens({"game": os.environ["GAME_KEY"]})


class Base(DeclarativeBase):
    pass


class Villager(Base):
    __tablename__ = "villager"
    village: Mapped[str] = mapped_column(String(40), primary_key=True)
    player: Mapped[str] = mapped_column(String(40), primary_key=True)
    role: Mapped[str] = mapped_column(String(10))
    alive: Mapped[bool] = mapped_column(default=True)


class Whisper(BaseModel):
    text: str


async def on_whisper(member: Member, whisper: Whisper) -> None:
    living_wolves = select(Villager.player).filter_by(village=member.key, role="wolf", alive=True)
    async with sessions.begin() as session:
        # Lock the rows so that the team can't change before this transaction commits.
        wolves = (await session.scalars(living_wolves.with_for_update())).all()
        if member.user not in wolves:
            raise RefusedError("Only living wolves can whisper.")
        message = {"player": member.user, "text": whisper.text}
        await relay.arecord(session, member.channel, "whispered", {"secrets": {wolf: message for wolf in wolves}})


async def kill(session: AsyncSession, village: str, player: str) -> None:
    villager = await session.get_one(Villager, (village, player), with_for_update=True)
    villager.alive = False
    await relay.arecord(session, f"village:{village}", "died", {"player": player})


relay = Relay(engine, [Stream(name="village")])
hub = relay.hub(
    "village",
    tokens=tokens,
    rules={"village": Rules(per_user="secrets")},
    publish=on_whisper,
    inputs={"village": Whisper},
)
