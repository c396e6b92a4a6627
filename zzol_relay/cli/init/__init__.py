"""``zzol-relay init``: the files that a deployment starts from."""

from zzol_relay.cli.init.command import init

__all__ = ["init"]
