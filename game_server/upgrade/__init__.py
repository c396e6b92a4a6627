"""Support upgrading from version 1 of the game by importing its open ``rooms``.

You don't need to read this package to understand the game.
"""
