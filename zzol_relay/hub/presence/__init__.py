"""The hub's presence."""
