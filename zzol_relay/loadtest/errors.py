"""The errors that keep a load test from starting."""

__all__ = ["EntryError", "PlanError"]


class PlanError(ValueError):
    """The options are wrong. The message says which and why."""


class EntryError(PlanError):
    """A player could not get into its room. ``problem`` is what it was told, and ``code`` the number in that."""

    def __init__(self, problem: str, code: int = 0, target: str = "") -> None:
        super().__init__(problem, code, target)
        self.problem, self.code, self.target = problem, code, target
