"""The methods of ``Relay`` that look at it: dashboard, status and counters."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from zzol_relay.app.forks import notice_fork
from zzol_relay.app.process import RelayProcess
from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.pauses import Pause
from zzol_relay.core.telemetry import Observer
from zzol_relay.database.app.instances import Failing
from zzol_relay.database.operations.statistics import Backlog, StatisticsStore
from zzol_relay.operations.deployment_state import Sampler
from zzol_relay.operations.diagnosis import Finding, diagnose
from zzol_relay.operations.process_health import RelayStatus
from zzol_relay.settings import Stream
from zzol_relay.streams.live.subscription import SubscriptionState

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from zzol_relay.dashboard import Authenticator

__all__ = ["InspectedRelay"]


class InspectedRelay(RelayProcess):
    """A base class of ``Relay``."""

    def dashboard(
        self,
        *,
        password: str | None = None,
        readonly_password: str | None = None,
        token: str | None = None,
        auth: Authenticator | None = None,
        no_auth: bool = False,
        payloads: bool = True,
        hidden_types: Collection[str] = (),
        session_lifetime: float = 8 * 3600.0,
        hosts: Collection[str] | None = None,
    ) -> ASGIApp:
        """The dashboard, to mount in your ASGI application: ``app.mount("/outbox", relay.dashboard())``.

        Set a password here or in the settings. Or pass ``auth(request)``, which uses the login of your application: it
        returns a ``zzol_relay.dashboard.Viewer``, or None to refuse. ``no_auth=True`` lets everybody change things.

        ``payloads=False`` hides the data of all events, ``hidden_types=["payment.*"]`` that of some.
        ``session_lifetime`` is in seconds. ``hosts`` are the host names that the dashboard answers to (default: all).
        """
        try:
            from zzol_relay.dashboard import Access, make_dashboard
        except ImportError as error:
            raise ConfigurationError(f"the dashboard needs {error.name}: pip install 'zzol-relay[dashboard]'") from None
        settings = self.settings
        if auth is None and not no_auth:
            password = settings.dashboard_password if password is None else password
            readonly_password = settings.dashboard_readonly_password if readonly_password is None else readonly_password
            token = settings.dashboard_token if token is None else token
        access = Access(
            password=password or "", readonly_password=readonly_password or "", token=token or "",
            auth=auth, open=no_auth,
        )  # fmt: skip
        return make_dashboard(
            self._operator, access, payloads=payloads, hidden_types=hidden_types,
            session_lifetime=session_lifetime, hosts=hosts,
        )  # fmt: skip

    def subscriptions(self) -> tuple[SubscriptionState, ...]:
        """The state of each subscription of this process, by shard."""
        return self._realtime.subscription_states()

    def failing(self) -> dict[str, Failing]:
        """For each consumer of this process, the event that has failed most often and is still tried again."""
        return self._consumers.failing()

    def paused(self) -> tuple[Pause, ...]:
        """The pauses that this process respects right now. Unlike ``pauses.list()``, it does not ask the database."""
        return tuple(self._pauses.current)

    def status(self) -> RelayStatus:
        """The backlog, this process, and all processes of the deployment. Reads the database."""
        notice_fork()
        backlog = StatisticsStore(self._database).backlog()
        return RelayStatus(backlog, self.circuit, self.counters, self._instances.all(), self.health())

    def diagnose(self) -> list[Finding]:
        """What is wrong with the deployment and what to do, the worst first. ``zzol-relay status`` prints the same."""
        return diagnose(Sampler(self._operator).look(), self.settings)

    def gauges(self, timeout: float = 2.0) -> Backlog | None:
        """The backlog for metrics. Only one process reports it; the others return None.

        Raises ``TimeoutError`` if the database does not answer within ``timeout`` seconds, and errors of SQLAlchemy.
        """
        notice_fork()
        return self._health.gauges(timeout)

    def errors(self) -> dict[str, int]:
        """How many errors were logged instead of raised: in observers (``observer``), after a commit (``hook``), and
        by ``publish_soon`` (``direct_dropped``)."""
        return {
            "observer": self._observers.errors,
            "hook": self._recorder.hook_errors,
            "direct_dropped": self._realtime.direct.dropped,
        }

    @property
    def streams(self) -> Mapping[str, Stream]:
        """The streams of this relay, by name, with the numbers of shards that the deployment has now."""
        return dict(self._streams)

    def observe(self, observer: Observer) -> None:
        """Call ``observer`` with each telemetry event from now on."""
        self._observers.add(observer)
