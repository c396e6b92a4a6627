"""Reads new entries for subscriptions, hubs, projections and requests."""
