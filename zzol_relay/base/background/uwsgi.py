"""Detect the process that uWSGI forks its workers from.

uWSGI doesn't run Python's fork hooks, so a worker hangs if one of that process's threads held a lock during the fork.
"""

from __future__ import annotations

import os
import sys


def uwsgi_will_fork() -> bool:
    """Return whether uWSGI is going to fork this process."""
    uwsgi = sys.modules.get("uwsgi")
    # An application may have a module of its own with this name.
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return False
    master = uwsgi.masterpid()
    # Without --master, the first process forks the others, and then becomes a worker itself.
    forks_without_master = not master and uwsgi.numproc > 1 and uwsgi.worker_id() == 0
    return bool(master == os.getpid() or forks_without_master)
