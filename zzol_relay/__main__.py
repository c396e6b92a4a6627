"""``python -m zzol_relay`` runs ``zzol-relay``."""

from zzol_relay.cli.entry import main

main()
