"""The hub's control."""
