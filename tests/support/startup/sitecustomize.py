"""Python runs this at the start of each program that a test starts, because this folder is on its ``PYTHONPATH``.

Garbage collections among the imported modules are a third of the work of a short program.
"""

import atexit
import gc
import os
import sys

gc.set_threshold(20_000)
# The collections at the end stay where they matter: they warn of open files, and close connections in a forked child.
if not sys.warnoptions:
    atexit.register(gc.freeze)
    os.register_at_fork(after_in_child=lambda: atexit.unregister(gc.freeze))
