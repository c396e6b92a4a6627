"""The hub's rooms."""
