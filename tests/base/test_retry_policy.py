"""When to try again, and how many events to try at once."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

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
