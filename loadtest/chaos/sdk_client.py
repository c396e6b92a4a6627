"""Centrifugo's Python client, without a race that loses the events of server-side subscriptions.

If a connect times out just as its reply arrives, centrifuge-python 0.7.0 drops the reply, with its recovered events.
But it delivers the publications that follow, and takes their offsets, before it closes the connection. Its public
handlers cannot tell that from a hub that publishes before its reply, which a chaos run must still find.
"""

from __future__ import annotations

from typing import Any

import centrifuge

__all__ = ["SdkClient"]


class SdkClient(centrifuge.Client):
    """Ignores the rest of a connection whose connect reply it has dropped."""

    _abandoned_transport_id: int | None = None

    async def _process_reply(self, reply: dict[str, Any]) -> None:
        transport_id = self._transport_id
        if transport_id == self._abandoned_transport_id:
            return
        await super()._process_reply(reply)
        if "connect" in reply and self.state is not centrifuge.ClientState.CONNECTED:
            self._abandoned_transport_id = transport_id
