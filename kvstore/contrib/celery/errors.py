"""Translates the client's errors into Kombu's."""

from amqp.exceptions import RecoverableConnectionError
from kombu.exceptions import OperationalError

from kvstore.client.errors import ClientError, SessionExpired
from kvstore.contrib.celery.clients import is_outage
from kvstore.contrib.errors import also_as


def for_kombu(error: ClientError, action: str) -> Exception:
    """Return an error after which Kombu reconnects, or for a refusal one that it passes to the caller at once."""
    translated: Exception
    text = f"cannot {action}: {error}"
    if is_outage(error) or isinstance(error, SessionExpired):
        translated = RecoverableConnectionError(text)
    else:
        translated = also_as(OperationalError, error)
        translated.args = (text,)
    return translated
