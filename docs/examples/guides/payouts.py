"""docs/guides/consumers.md explains this file.

Your application records each sale: ``relay.record(session, "payouts:42", "sold", {"price": 100})``.
"""

import urllib.request

from sqlalchemy import create_engine, text

from zzol_relay import Relay, Stream

engine = create_engine("mysql+pymysql://app:secret@127.0.0.1/game")
relay = Relay(engine, [Stream(name="payouts", groups=True)], redis_url="redis://127.0.0.1:6379/0")


def refund(session, event, error):
    values = {"sale": event.key, "amount": event.data["price"]}
    session.execute(text("INSERT INTO refund (sale, amount) VALUES (:sale, :amount)"), values)


@relay.consumer("pay", stream="payouts", retry_delay="5m", retry_delay_max="6h", on_give_up=refund, compensates=True)
def pay(session, event):
    headers = {"Content-Type": "application/json", "Idempotency-Key": str(event.event_id)}
    request = urllib.request.Request(f"http://127.0.0.1:8030/payouts/{event.key}", event.raw_data, headers)
    urllib.request.urlopen(request, timeout=5).close()  # noqa: S310 - the URL is always HTTP
