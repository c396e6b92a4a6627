"""docs/running/monitoring.md explains this file."""

import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration


def without_messages(event, hint):
    if event.get("logger", "").startswith("zzol_relay."):
        for exception in event.get("exception", {}).get("values", []):
            exception["value"] = ""
    return event


sentry_sdk.init(
    integrations=[LoggingIntegration(level=None, event_level=logging.ERROR)],
    data_collection={"stack_frame_variables": False, "database_query_data": False},
    before_send=without_messages,
)
