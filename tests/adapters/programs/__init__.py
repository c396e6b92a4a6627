"""The server programs of the end-to-end tests. This is also the Django app of ``channels_server``."""
