"""The hub's backend."""
