"""Error texts that are stored in the database, and that every release must keep writing and recognizing."""

from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, literal, select

from zzol_relay import BrokerUnavailableError, PausedError
from zzol_relay.base import matched_texts
from zzol_relay.base.database import failed_attempts
from zzol_relay.base.database.failed_attempts import Wait, waits_for_release_or_outage
from zzol_relay.base.redis.formats import UnknownFormatError
from zzol_relay.base.reporting.error_report import report_error


def is_spared(last_error):
    row = select(literal("billing").label("consumer"), literal(last_error).label("last_error")).subquery()
    condition = waits_for_release_or_outage(SimpleNamespace(failure=row))
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        found = connection.scalar(select(condition).select_from(row))
    engine.dispose()
    return found


def test_the_stored_texts_never_change():
    assert failed_attempts.WAITS_FOR_RELEASE == 'with unknown="leave", it waits for a release'
    assert failed_attempts.BACKEND_OUTAGE == " (the webhook's backend is unavailable)"
    assert [wait.prefix("x") for wait in Wait] == ["RetryLater: x", "Interrupted: x"]
    assert matched_texts.REPLAY_DECLINED == "declined: later events"
    assert matched_texts.ALL_TYPES == "all types"
    assert matched_texts.OLDER_THAN_OUTBOX == "older than the outbox keeps"
    assert matched_texts.SENTINEL_REFUSES_LOGIN == "it refuses the login"


@pytest.mark.parametrize(
    "last_error",
    [
        'RetryLater: with unknown="leave", it waits for a release that knows the type paid',
        'RetryLater: with <data>="<data>", it waits for a release that knows the type paid',
        "Interrupted: OperationalError: the connection was lost",
        "HTTP 503 (the webhook's backend is unavailable)",
    ],
)
def test_a_discard_spares_the_waits_that_earlier_releases_stored(last_error):
    assert is_spared(last_error)


@pytest.mark.parametrize("kind", [BrokerUnavailableError, UnknownFormatError, PausedError])
def test_a_discard_spares_outages_and_pauses_by_their_stored_text(kind):
    assert is_spared(report_error(kind("any wording"), None).text)


@pytest.mark.parametrize("last_error", ["ValueError: PausedError: x", "RetryLater: busy"])
def test_a_discard_does_not_spare_other_failures(last_error):
    assert not is_spared(last_error)
