"""The library can be imported and used without the calls that only POSIX has, as on Windows."""

import pytest

from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE

AS_ON_WINDOWS = """
    # The standard library chooses its own calls by the name of the system, so it must come first.
    import asyncio, concurrent.futures.thread, errno, multiprocessing.connection, os, select, signal, socket, ssl, stat
    import subprocess, sys, time

    ONLY_POSIX = {
        os: "fork register_at_fork getuid geteuid getgid getegid killpg setsid getpgid waitid wait fchmod fchown chown"
            " getloadavg uname sysconf nice sched_getaffinity get_blocking O_NOFOLLOW O_DIRECTORY O_NONBLOCK WNOHANG",
        signal: "SIGKILL SIGHUP SIGQUIT SIGUSR1 SIGUSR2 SIGSTOP SIGCONT SIGALRM SIGPIPE SIGWINCH alarm setitimer"
            " pthread_sigmask pthread_kill",
        socket: "TCP_USER_TIMEOUT TCP_NOTSENT_LOWAT SO_REUSEPORT MSG_DONTWAIT",
        select: "poll epoll POLLIN",
        time: "tzset clock_gettime CLOCK_MONOTONIC",
    }
    for module, names in ONLY_POSIX.items():
        for name in names.split():
            vars(module).pop(name, None)
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
    # redis-py can import it through OpenTelemetry. Only its build for Linux needs those calls.
    sys.modules["psutil"] = None

    def fstat(number, real=os.fstat):
        if stat.S_ISSOCK(real(number).st_mode):
            raise OSError(errno.EBADF, "a socket is no file descriptor")
        return real(number)

    os.fstat = fstat
"""


@pytest.mark.release
@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
def test_an_event_reaches_its_consumer(run_child, child_env, relay_tables):
    script = """
    import queue
    from sqlalchemy import create_engine
    from zzol_relay import Relay, Stream
    from zzol_relay.hub import Hub
    from zzol_relay.projections import Timer

    engine = create_engine(os.environ["DATABASE_URL"])
    relay = Relay(engine, [Stream(name="room", groups=True)], redis_url=os.environ["REDIS_URL"])
    handled = queue.Queue()
    relay.consumer("reader", stream="room")(lambda session, event: handled.put(event.type))
    with relay:
        with relay.begin(engine) as connection:
            relay.record(connection, "room:A", "created")
        print(handled.get(timeout=30), relay.status().backlog is not None)
    """
    assert run_child(AS_ON_WINDOWS + script, **child_env).output() == ["created True"]


@pytest.mark.release
def test_the_server_names_wsl(run_child):
    script = """
    from zzol_relay.cli import main
    sys.argv[1:] = ["serve"]
    main()
    """
    child = run_child(AS_ON_WINDOWS + script)
    assert child.wait(60) == 2
    assert "use WSL" in child.errors
