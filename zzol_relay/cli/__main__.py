"""``python -m zzol_relay.cli`` runs ``zzol-relay``."""

from zzol_relay.cli.entry import main

main()
