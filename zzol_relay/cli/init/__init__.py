"""``zzol-relay init``: the files that a deployment starts from.

1. ``command``: the options, and what the user is told.
2. ``contents``: what is in each file. ``installation``: the shipped files, and a wheel of this version.
3. ``new_files``: writes them without overwriting anything.
"""

from zzol_relay.cli.init.command import init

__all__ = ["init"]
