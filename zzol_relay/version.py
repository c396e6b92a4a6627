"""The version. The build reads it here, so a clone reports its own version also before you install it again."""

__version__ = "1.8.0"
