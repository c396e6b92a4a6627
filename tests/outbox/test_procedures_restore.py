"""The first installation, the backup and the restore, with the users and the commands of the manual."""

import re
from collections.abc import Iterator
from pathlib import Path

import pymysql
import pytest
import yaml
from sqlalchemy import URL, make_url

from tests.support.cli import Answer, run_cli
from tests.support.grants import sql_statements
from tests.support.procedures import commit_one, connect, run, run_client
from tests.support.processes import ROOT
from tests.support.waiting import wait_until
from zzol_relay.embedded import DatabaseServer

pytestmark = pytest.mark.extended

PAGE = (ROOT / "docs" / "running/failovers.md").read_text(encoding="utf-8").partition("## Back up and restore")[2]
DUMP_OPTIONS = re.findall(r"mysqldump (.*) game > game.sql", PAGE)[0].split()
GRANTS = re.findall(r"^GRANT .*;", (ROOT / "docs/deploy/grants-after-restore.sql").read_text(), re.M)
USERS = ("migrate", "procedures", "app", "operator", "caller")
DROP_USERS = [f"DROP USER IF EXISTS 'zzol_{user}'@'%'" for user in USERS]
PASSWORD = "Only-4-tests"
CONFIG_MAP, JOB, *_ = yaml.safe_load_all((ROOT / "docs" / "deploy" / "kubernetes-serve.yml").read_text())


class Site:
    """The database ``game`` of a server. Users have the names of the manual."""

    def __init__(self, server: DatabaseServer, redis_url: str, config: Path) -> None:
        self.admin = make_url(server.create_database("game"))
        self._redis_url = redis_url
        self._config = config

    def url(self, user: str) -> URL:
        return self.admin if user == "admin" else self.admin.set(username=f"zzol_{user}", password=PASSWORD)

    def sql(self, *statements: str) -> object:
        with connect(self.admin, autocommit=True) as connection:
            return [run(connection, each) for each in statements][-1]

    def create(self, *users: str, additions: bool = False) -> None:
        for user in users:
            self.sql(*(line.replace("change-me", PASSWORD) for line in sql_statements(user, additions=additions)))

    def cli(self, user: str, *arguments: str) -> Answer:
        url = self.url(user).render_as_string(hide_password=False)
        env = {"ZZOL_DATABASE_URL": url, "ZZOL_REDIS_URL": self._redis_url, "ZZOL_TOKEN_KEY": "k" * 32}
        return run_cli(f"--config={self._config}", *arguments, **env)

    def install(self) -> None:
        self.create("migrate")
        assert self.cli("migrate", "migrate").code == 0
        self.create("app", "operator", "procedures")
        assert self.cli("procedures", "sql-api", "install").code == 0
        self.create("caller")

    def dump(self) -> str:
        done = run_client("mariadb-dump", self.admin, *DUMP_OPTIONS)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def load(self, dump: str) -> None:
        done = run_client("mariadb", self.admin, script=dump)
        assert done.returncode == 0, done.stderr

    def finding(self, user: str) -> dict[str, str] | None:
        findings = self.cli(user, "status", "--json").json["findings"]
        return next((each for each in findings if each["name"] == "procedures"), None)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "relay.toml"
    path.write_text(CONFIG_MAP["data"]["relay.toml"])
    return path


@pytest.fixture
def site(database_server, redis_server, config) -> Iterator[Site]:
    site = Site(database_server, redis_server.url, config)
    yield site
    site.sql(*DROP_USERS)
    database_server.drop_database("game")


def statements_in(text: str) -> list[str]:
    return re.findall(r"GRANT EXECUTE.*?;", text)


def back_up_with_an_event(site: Site) -> str:
    site.install()
    commit_one(site.url("caller"))
    assert site.finding("operator") is None
    dump = site.dump()
    # The server knows the age of a table only to the second.
    wait_until(lambda: site.sql("SELECT MAX(created_at) < UTC_TIMESTAMP() - INTERVAL 1 SECOND FROM zzol_outbox_event"))
    return dump


def assert_noticed_and_fixed(site: Site) -> None:
    # A user without any grant may not even use the database.
    with pytest.raises(pymysql.MySQLError, match=r"1370|1044"):
        commit_one(site.url("caller"))
    refusal = site.cli("procedures", "sql-api", "install")
    assert (refusal.code, statements_in(refusal.err)) == (4, GRANTS)
    for user, verdict, level in (("admin", "fail", "critical"), ("operator", "warn", "warning")):
        line = site.cli(user, "check", "--role", "operator", "--json").line("procedures")
        assert (line["verdict"], statements_in(line["fix"])) == (verdict, GRANTS)
        finding = site.finding(user)
        assert (finding["level"], statements_in(finding["advice"])) == (level, GRANTS)
    assert statements_in(site.cli("app", "serve", "--check").out) == GRANTS

    site.sql(*(each for each in GRANTS if "zzol_procedures" in each))
    # The procedures work again, but not for the backend.
    unverified = site.finding("admin")
    assert unverified["level"] == "warning"
    # A chown of the server's files looks the same, so the warning names no cause.
    assert "procedures are unverified" in unverified["problem"]
    assert "backup" not in unverified["problem"]
    site.sql(*GRANTS)

    assert site.cli("procedures", "sql-api", "install").out == "nothing to do\n"
    assert site.cli("operator", "database-restored").code == 0
    commit_one(site.url("caller"))
    assert site.sql("SELECT GROUP_CONCAT(sequence ORDER BY id) FROM zzol_outbox_event") == "1,2"
    assert site.finding("operator") is site.finding("admin") is None


def test_a_restore_into_the_same_server_and_into_one_without_the_database_and_its_users(site):
    dump = back_up_with_an_event(site)
    site.load(dump)
    assert_noticed_and_fixed(site)

    site.sql(*DROP_USERS, "DROP DATABASE game", "CREATE DATABASE game")
    site.load(dump)
    site.create(*USERS)
    assert_noticed_and_fixed(site)


def test_the_job_for_kubernetes_sets_up_an_empty_database(site):
    site.create("migrate", additions=True)
    pod = JOB["spec"]["template"]["spec"]
    for container in (*pod["initContainers"], *pod["containers"]) * 2:
        answer = site.cli("migrate", *container["args"][1:])
        assert answer.code == 0, answer.err
    site.create("app", "caller")
    commit_one(site.url("caller"))
    assert site.cli("admin", "check", "--json").line("procedures")["verdict"] == "ok"
    assert site.cli("app", "serve", "--check").code == 0
