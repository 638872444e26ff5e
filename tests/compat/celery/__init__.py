"""Celery on kvstore: its own integration tests, and real workers under faults."""
