"""docs/guides/consumers.md explains this file.

Your application inserts a ``sale`` row with the status 'open', and records the event in the same transaction:
``relay.record(session, "payouts:42", "sold", {"price": 100})``.
"""

import urllib.request

from sqlalchemy import create_engine, text

from zzol_relay import Relay, Stream

engine = create_engine("mysql+pymysql://app:secret@127.0.0.1/game")
streams = [Stream(name="payouts", groups=True), Stream(name="unpaid", groups=True)]
relay = Relay(engine, streams, redis_url="redis://127.0.0.1:6379/0")


def close_sale(session, sale, status):
    """Lock the sale until the commit, and set its status. Return False if it was already paid or refunded."""
    current = session.scalar(text("SELECT status FROM sale WHERE id = :id FOR UPDATE"), {"id": sale})
    if current != "open":
        return False
    session.execute(text("UPDATE sale SET status = :status WHERE id = :id"), {"id": sale, "status": status})
    return True


@relay.consumer(
    "pay", stream="payouts", retry_delay="5m", retry_delay_max="6h", dead_letter_stream="unpaid", own_transaction=True
)
def pay(session, event):
    if close_sale(session, event.key, "paid"):
        # If the request fails, the new status is rolled back.
        headers = {"Content-Type": "application/json", "Idempotency-Key": str(event.event_id)}
        request = urllib.request.Request(f"http://127.0.0.1:8030/payouts/{event.key}", event.raw_data, headers)
        urllib.request.urlopen(request, timeout=5).close()  # noqa: S310 - the URL is always HTTP


@relay.consumer("refund", stream="unpaid")
def refund(session, event):
    if close_sale(session, event.key, "refunded"):
        values = {"sale": event.key, "amount": event.data["price"]}
        session.execute(text("INSERT INTO refund (sale, amount) VALUES (:sale, :amount)"), values)
