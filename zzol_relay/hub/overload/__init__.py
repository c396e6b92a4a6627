"""The hub's overload."""
