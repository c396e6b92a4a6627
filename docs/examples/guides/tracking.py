"""docs/reference/special-setups.md explains this file."""

import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

sentry_sdk.init(integrations=[LoggingIntegration(level=None, event_level=logging.ERROR)])
