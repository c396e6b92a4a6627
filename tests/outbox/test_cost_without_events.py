"""Our listeners run for all Sessions, also for those that record nothing."""

import pytest

from loadtest.bench.commit_without_events import call_ratios


@pytest.mark.extended
@pytest.mark.slow
def test_a_transaction_without_events_makes_few_more_calls():
    ratios = call_ratios()
    # Its statements are watched for the refusal in outbox/routed_sessions.py.
    assert ratios.pop("routed") <= 2
    assert max(ratios.values()) <= 1.25, ratios
