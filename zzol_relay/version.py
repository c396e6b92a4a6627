"""The package version, also read by the build. Unlike installed metadata, it stays current when a checkout changes."""

__version__ = "2.2.0"
