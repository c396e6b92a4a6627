"""The errors that keep a load test from starting."""


class PlanError(ValueError):
    """The options are wrong. The message says which and why."""


class UnreachableError(PlanError):
    """The target does not answer."""


class OpenFilesError(PlanError):
    """This system does not allow enough open files for the players."""


class JoinError(PlanError):
    """A player could not join."""


class EntryError(JoinError):
    """A player could not get into its room. The message is the error that it received."""
