"""The hub's auth."""
