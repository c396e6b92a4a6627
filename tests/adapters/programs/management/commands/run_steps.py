"""A management command that runs steps, and exits right after the last one."""

from django.core.management import BaseCommand

from tests.adapters.programs.channels_server import run


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("numbers", nargs="+")

    def handle(self, numbers, **options):
        for number in numbers:
            run(number)
