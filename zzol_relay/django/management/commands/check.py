"""Django's ``manage.py check``, and what ``zzol-relay check`` reports. Other commands must work without Redis."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from django.core.management.commands import check

from zzol_relay.django.checks import asking_servers
from zzol_relay.django.private import in_tests


class Command(check.Command):
    def handle(self, *app_labels: Any, **options: Any) -> None:
        # People run --deploy in a CI, which has the settings of production but not its servers.
        required = not options["deploy"] or bool(options["databases"])
        # The test runner calls this command.
        with nullcontext() if in_tests() else asking_servers(required=required):
            super().handle(*app_labels, **options)
