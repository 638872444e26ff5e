"""The cluster's built-in jobs, such as scheduled backups. Each member is a worker for them."""

from typing import Final

BACKUPS_KEPT: Final = 7  # how many backups the job keeps by default
