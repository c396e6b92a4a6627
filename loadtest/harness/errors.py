"""The error that ends a command with exit code 2."""

__all__ = ["PlanError"]


class PlanError(ValueError):
    """The options are wrong. The message says which and why."""
