"""Serves the reads of the KV service, once kv.py has let them pass."""
