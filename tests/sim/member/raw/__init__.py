"""Workloads of the raw etcd client (client.py), which sends single requests to members of its choice.

They need the members' log, which checks.py replays through a model. So they run only in the simulator.
"""

from typing import Final

NAMES: Final = ("keys", "watchers", "leases", "ttls", "retries", "admins", "membership")
