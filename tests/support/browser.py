"""Finds Chromium and Firefox for tests in a browser."""

import shutil
from typing import Any

from tests.support.requirements import skip_or_fail

_ARGUMENTS = [
    "--no-sandbox",
    "--no-proxy-server",
    "--disable-gpu",
    # Do not contact other hosts.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
]


def launch_options() -> dict[str, Any]:
    """Options for Playwright's ``chromium.launch``. Without a Chromium the test is skipped; in CI it fails."""
    # The headless shell is the same engine without the windows of a browser, and needs much less CPU.
    for name in ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"):
        if path := shutil.which(name):
            return {"executable_path": path, "args": _ARGUMENTS}
    return skip_or_fail("no Chromium on PATH (apt-get install chromium-headless-shell)")


def find_firefox() -> str:
    """Without a Firefox the test is skipped; in CI it fails."""
    path = shutil.which("firefox-esr") or shutil.which("firefox")
    return path or skip_or_fail("no Firefox on PATH (apt-get install firefox-esr)")
