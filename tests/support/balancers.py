"""Runs real nginx and HAProxy with the configurations of ``docs/deploy``."""

import socket
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes import ROOT
from tests.support.requirements import skip_or_fail
from tests.support.tls import Authority
from tests.support.waiting import wait_until
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess, find_program

WITH_PAGES = {
    "nginx": {"location / {\n            return 404;": "location / { proxy_pass http://hubs;"},
    "haproxy": {"http-request deny deny_status 404 unless for_clients": ""},
}
"""What the files advise if the hubs' servers also have the application's pages."""


class Balancer:
    """``trust`` accepts its certificate."""

    def __init__(self, directory: Path) -> None:
        authority = Authority(directory)
        certificate = authority.issue()
        self.pem = directory / "game.pem"
        self.pem.write_text(certificate.cert.read_text() + certificate.key.read_text())
        self.trust = ssl.create_default_context(cafile=authority.ca)
        self.port = free_port()
        self.dashboard_port = free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        self.socket_url = f"wss://127.0.0.1:{self.port}"
        self.log_file = directory / "balancer.log"

    @property
    def log(self) -> str:
        """All its logs together."""
        return self.log_file.read_text()

    def listens(self) -> bool:
        """Whether both ports are open. A load balancer opens them one after the other."""
        return _is_open(self.port) and _is_open(self.dashboard_port)


def _is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def balancer(name: str, directory: Path, ports: Sequence[int], changes: Mapping[str, str] = {}) -> Iterator[Balancer]:
    """Beyond your ``changes``, it changes only addresses, files, and what needs root.

    Both the clients' route and the dashboard's lead to ``ports``.
    """
    program = find_program(name)
    if program is None:
        skip_or_fail(f"{name} is missing (loadtest/harness/prepare.sh)")
    running = Balancer(directory)
    temporary = (f"{each}_temp_path {each};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    local = {
        "listen 443": f"listen 127.0.0.1:{running.port}",
        "bind :443": f"bind 127.0.0.1:{running.port}",
        "127.0.0.1:8443": f"127.0.0.1:{running.dashboard_port}",
        "/etc/ssl/private/game.pem": str(running.pem),
        "/var/log/nginx/hubs.log": str(running.log_file),
        "log /dev/log": "log stdout format raw",
        "user haproxy": "maxconn 400",
        "http {": "http {" + " ".join(temporary),
        **{f"10.0.0.{number}:8000": f"127.0.0.1:{hub}" for number, hub in enumerate(ports, 1)},
        **{f"10.0.0.{number}:8550": f"127.0.0.1:{hub}" for number, hub in enumerate(ports, 1)},
    }
    text = next((ROOT / "docs/deploy").glob(f"{name}.*")).read_text()
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    for old, new in local.items():
        text = text.replace(old, new)
    file = directory / "config"
    # The hubs that have got no port.
    file.write_text("".join(line for line in text.splitlines(keepends=True) if "10.0.0." not in line))
    nginx = ["-p", str(directory), "-e", "stderr", "-g", "daemon off; master_process off; pid nginx.pid;", "-c"]
    command = [program, *(nginx if name == "nginx" else ["-db", "-f"]), str(file)]
    with running.log_file.open("a") as log:
        child = ChildProcess(command, stdout=log, stderr=subprocess.STDOUT)
    try:
        wait_until(lambda: running.listens() or not child.running, 30)
        assert child.running, running.log
        yield running
    finally:
        child.end()
