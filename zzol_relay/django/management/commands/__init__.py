"""The commands of ``manage.py``. Django needs a module for each, with a class ``Command``."""
