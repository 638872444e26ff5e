"""The same Celery app on Redis and on kvstore."""
