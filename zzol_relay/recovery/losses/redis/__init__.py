"""The Redis queries of the loss check: ``verification`` runs ``verify_entries.lua`` and ``remembered.lua``."""
