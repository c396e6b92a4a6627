"""Open a span for each handler call in a transaction, and close it even if the transaction fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from zzol_relay.base.events.inbound_event import InboundEvent

SpanOf = Callable[[InboundEvent], AbstractContextManager[object]]


def nested(outer: SpanOf, inner: SpanOf) -> SpanOf:
    """Combine two span factories into one that opens both spans."""

    @contextmanager
    def span_of(event: InboundEvent) -> Iterator[None]:
        with outer(event), inner(event):
            yield

    return span_of


class HandlerSpan:
    """Manages the span that times and traces a handler call, and records whether any handler has started.

    A span stays open until ``end`` is called. Wrap the whole transaction in this context manager, so that the span is
    also closed when a handler's work extends into the commit.
    """

    def __init__(self, span_of: SpanOf | None = None) -> None:
        self._span_of = span_of
        self._span: AbstractContextManager[object] | None = None
        self.has_begun = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.end(error)

    def begin(self, event: InboundEvent) -> None:
        self.has_begun = True
        if self._span_of is not None:
            span = self._span_of(event)
            span.__enter__()
            self._span = span

    def end(self, error: BaseException | None) -> None:
        span = self._span
        if span is None:
            return
        self._span = None
        if error is None:
            span.__exit__(None, None, None)
        else:
            span.__exit__(type(error), error, error.__traceback__)
