"""The hub's wire."""
