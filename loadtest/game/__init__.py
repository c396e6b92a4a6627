"""Simulated players of the game, faults on demand, and a verdict. ``session.py`` shows how the parts work together."""
