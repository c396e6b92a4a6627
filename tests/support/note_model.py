"""A model whose key is None until the flush, for the emitters' warning."""

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class _Base(DeclarativeBase):
    pass


class Note(_Base):
    __tablename__ = "note"

    id: Mapped[int] = mapped_column(primary_key=True)


def warned_names(caplog):
    """The event names in the warnings that advise a flush."""
    return [record.event_name for record in caplog.records if "flush()" in record.getMessage()]
