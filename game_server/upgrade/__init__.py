"""What version 1 of the game leaves behind at an upgrade: open ``rooms`` with their seats, and open ``pages``.

You need not read this to understand the game. ``game_server/README.md`` describes the upgrade.
"""
