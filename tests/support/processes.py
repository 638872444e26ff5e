"""Tells whether a process that is not the test's own child has exited."""

import psutil


def has_exited(pid):
    """A zombie counts, because the test process adopts orphans (see `nursery.py`) and does not reap them."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
