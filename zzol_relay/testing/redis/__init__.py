"""Redis commands for the test helpers."""
