"""A broker and a result backend for Celery. See docs/guides/celery.md.

import kvstore.contrib.celery

broker_transport = "kvstore.contrib.celery:Transport"
broker_url = "kvstore://HOST:PORT,HOST:PORT"
result_backend = broker_url
"""

from celery.worker.consumer import Gossip, Mingle
from kombu.transport import TRANSPORT_ALIASES

from kvstore.contrib.celery.backend import Backend
from kvstore.contrib.celery.transport import Transport

__all__ = ["Backend", "Transport"]

# Kombu has no entry points, and `celery report` looks up the URL's scheme whatever `broker_transport` says.
TRANSPORT_ALIASES["kvstore"] = TRANSPORT_ALIASES["kvstores"] = f"{__name__}:Transport"
# Celery runs these steps only on the brokers that it lists. Without them, a new worker would run revoked tasks.
Mingle.compatible_transports.add(Transport.driver_type)
Gossip.compatible_transports.add(Transport.driver_type)
