"""A Celery app on kvstore. Start its worker with `celery -A orders worker`."""

import os

from celery import Celery, chord

import kvstore.contrib.celery  # noqa: F401 (registers the URL's scheme)

url = os.environ.get("KVSTORE_URL", "kvstore://127.0.0.1:2379")

app = Celery("orders")
app.conf.update(
    broker_transport="kvstore.contrib.celery:Transport",
    broker_url=url,
    result_backend=url,
    task_acks_late=True,
    broker_transport_options={"global_keyprefix": "shop/"},
    result_backend_transport_options={"global_keyprefix": "shop/"},
)


@app.task
def price(item):
    return {"tea": 3, "cake": 4}[item]


@app.task
def total(prices):
    return sum(prices)


def bill(items):
    """Look up the prices in parallel, and then add them."""
    return chord([price.s(item) for item in items], total.s()).delay()
