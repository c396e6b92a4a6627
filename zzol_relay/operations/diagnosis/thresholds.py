"""The limits that the checks of several subjects share."""

LATE_WARNING_SECONDS = 30.0
LATE_CRITICAL_SECONDS = 300.0
CONSUMER_LAG_SECONDS = 60.0
MIN_REPORTED_FAILURES = 3
"""Fewer failures of a consumer are not reported, because they often go away on their own."""
