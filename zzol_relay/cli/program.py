"""The ``zzol-relay`` program with all its commands. Each command also needs a line in ``entry.SECTIONS``."""

from zzol_relay.cli.blocks import app as blocks
from zzol_relay.cli.check import check
from zzol_relay.cli.dashboard import dashboard
from zzol_relay.cli.database_restored import database_restored
from zzol_relay.cli.dead_letters import app as dead_letters
from zzol_relay.cli.entry import app
from zzol_relay.cli.find import find
from zzol_relay.cli.forget_per_user import forget_per_user
from zzol_relay.cli.init import init
from zzol_relay.cli.loadtest import loadtest
from zzol_relay.cli.migrate import migrate
from zzol_relay.cli.pause import pause, resume
from zzol_relay.cli.recurring import app as recurring
from zzol_relay.cli.republish import dismiss_loss, republish
from zzol_relay.cli.reshard import reshard
from zzol_relay.cli.retries import app as retries
from zzol_relay.cli.schema import print_schema
from zzol_relay.cli.serve import serve
from zzol_relay.cli.settings import settings
from zzol_relay.cli.sql_api import app as sql_api
from zzol_relay.cli.status import status
from zzol_relay.cli.undone import app as undone
from zzol_relay.cli.worker import cleanup, recover, worker

__all__ = ["app"]

app.command("init")(init)
app.command("migrate")(migrate)
app.add_typer(sql_api, name="sql-api")
app.command("worker")(worker)
app.command("serve")(serve)
app.command("dashboard")(dashboard)
app.command("loadtest")(loadtest)
app.command("check")(check)
app.command("status")(status)
app.command("pause")(pause)
app.command("resume")(resume)
app.add_typer(blocks, name="blocks")
app.command("database-restored")(database_restored)
app.command("reshard")(reshard)
app.add_typer(retries, name="retries")
app.add_typer(dead_letters, name="dead-letters")
app.add_typer(undone, name="undone")
app.command("find")(find)
app.command("republish")(republish)
app.command("dismiss-loss")(dismiss_loss)
app.command("recover")(recover)
app.command("cleanup")(cleanup)
app.add_typer(recurring, name="recurring")
app.command("forget-per-user")(forget_per_user)
app.command("settings")(settings)
app.command("schema")(print_schema)
