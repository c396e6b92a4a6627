"""Support upgrades: import the open ``rooms`` of version 1, and choose the rules' ``editions`` beside older servers.

You don't need to read this package to understand the game.
"""
