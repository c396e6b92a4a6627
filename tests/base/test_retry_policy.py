"""When to try again, and how many events to try at once."""

from datetime import UTC, datetime, timedelta, timezone
from email.utils import format_datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zzol_relay import ConfigurationError, RetryLater
from zzol_relay.base.retry_policy import backoff, batch_limit, throttle_delay

pytestmark = pytest.mark.quick


@given(st.integers(1, 5000), st.floats(0, 1, exclude_max=True))
def test_backoff_grows_within_its_bounds(failures, jitter):
    delay = backoff(failures, jitter, base=0.5, cap=60)
    step = min(60.0, 0.5 * 2.0 ** min(failures - 1, 64))
    assert step / 2 <= delay <= step
    assert backoff(failures + 1, jitter, base=0.5, cap=60) >= delay


def test_the_pause_is_proportional_to_the_work_and_bounded():
    assert throttle_delay(0.1, 0.25, max_delay=20.0) == pytest.approx(0.3)
    assert throttle_delay(0.1, 1.0, max_delay=20.0) == 0.0
    assert throttle_delay(60.0, 0.01, max_delay=20.0) == 20.0


@given(st.integers(0, 30), st.integers(1, 5000), st.integers(1, 30))
def test_batches_shrink_with_each_attempt_until_the_last_is_made_alone(attempts, batch_rows, max_attempts):
    assert batch_limit(0, batch_rows, max_attempts) == batch_rows
    if 0 < attempts == max_attempts - 1:
        assert batch_limit(attempts, batch_rows, max_attempts) == 1
    assert 1 <= batch_limit(attempts + 1, batch_rows, max_attempts) <= batch_limit(attempts, batch_rows, max_attempts)


@pytest.mark.parametrize(
    "write",
    [
        lambda moment: moment.astimezone(timezone(timedelta(hours=9))),
        lambda moment: format_datetime(moment, usegmt=True),
        lambda moment: moment.ctime(),
    ],
    ids=["datetime", "HTTP date", "HTTP date without a time zone"],
)
@pytest.mark.parametrize(("seconds", "delay"), [(600, 600), (-600, 0), (86_400, 3600)])
def test_retry_later_accepts_the_time_of_the_retry(write, seconds, delay):
    moment = datetime.now(UTC) + timedelta(seconds=seconds)
    assert RetryLater(after=write(moment)).after == pytest.approx(delay, abs=10)


@pytest.mark.parametrize("after", [datetime(2030, 1, 1), "soon", "Wed, 32 Oct 2030 07:28:00 GMT"])
def test_retry_later_refuses_an_unclear_time(after):
    with pytest.raises(ConfigurationError, match="RetryLater: after"):
        RetryLater(after=after)
