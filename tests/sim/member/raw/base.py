"""The base class of the raw etcd client's workloads."""

from tests.sim.member.testbed import SimTestbed
from tests.support.workloads.base import Workload


class RawWorkload(Workload):
    excludes = frozenset({"users", "full_store"})  # the model knows neither permissions nor alarms

    def __init__(self, testbed: SimTestbed) -> None:
        super().__init__(testbed)
        self.world = testbed.world
