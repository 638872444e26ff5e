"""Celery's configuration module during its integration tests. They set only the URLs, so Kombu must know our scheme."""

import kvstore.contrib.celery  # noqa: F401
