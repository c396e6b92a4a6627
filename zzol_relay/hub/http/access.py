"""What the HTTP transports need of their hub."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Iterable
from http import HTTPStatus

from zzol_relay.hub.client import Client, Identify
from zzol_relay.hub.http.request import HttpError, HttpRequest
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.wire.connection import Connection
from zzol_relay.hub.wire.protocol import Codec, Reply

__all__ = ["HubAccess"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HubAccess:
    """An endpoint calls ``admit``, ``HttpRequest.begin``, ``new_client`` and ``run``.

    It awaits nothing else between them. Otherwise a crowd could pass the limit of connections together.
    """

    limits: Limits
    origins: Collection[str]
    admission: Callable[[str | None, str], tuple[int, str] | None]
    refused: Callable[[str], None]
    """Counts a refusal by its reason."""
    drain_before_server_stops: Callable[[], None]
    make_client: Callable[[Connection, Codec, str, Iterable[tuple[str, str]], Identify | None], Client]
    serve_client: Callable[[Client, Reply | None], Awaitable[None]]

    async def admit(self, request: HttpRequest) -> None:
        """Raises ``HttpError`` with 503 if the hub takes no client now. The application has checked the origin."""
        if request.socket_offer is not None and not await request.socket_offer.wait_for_turn():
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "the server is overloaded; come back")
        refusal = self.admission(None, "")
        if refusal is not None:
            raise HttpError(*refusal)
        if request.socket_offer is None:
            self.drain_before_server_stops()

    def new_client(self, request: HttpRequest, connection: Connection, codec: Codec, transport: str) -> Client:
        """The request has no address and no headers afterwards."""
        client = self.make_client(connection, codec, transport, request.trusted_headers(), request.identify)
        request.forget_head()
        return client

    def run(self, client: Client, connect_fields: Reply | None = None) -> Awaitable[None]:
        """Serve the client until it is gone. The answer to its ``connect`` also has ``connect_fields``."""
        return self.serve_client(client, connect_fields)
