"""The faults (nemeses), one module per family. Each is injected, verified to take effect, and healed.

The probe checks a fault's `needs` against this machine. tests/jepsen/README.md lists the faults.
"""

from tests.jepsen.faults.autopilot import AUTOPILOT
from tests.jepsen.faults.base import Fault, System, Told
from tests.jepsen.faults.clocks import CLOCKS
from tests.jepsen.faults.connections import CONNECTIONS
from tests.jepsen.faults.disks import DISKS
from tests.jepsen.faults.failpoints import FAILPOINTS
from tests.jepsen.faults.links import LINKS
from tests.jepsen.faults.members import MEMBERS
from tests.jepsen.faults.partitions import PARTITIONS
from tests.jepsen.faults.processes import PROCESSES
from tests.jepsen.faults.scenarios import SCENARIOS
from tests.jepsen.faults.versions import VERSIONS

__all__ = ["FAULTS", "NEMESES", "Fault", "System", "Told"]

FAULTS: dict[str, type[Fault]] = {
    **PARTITIONS,
    **LINKS,
    **PROCESSES,
    **DISKS,
    **CLOCKS,
    **MEMBERS,
    **AUTOPILOT,
    **FAILPOINTS,
    **VERSIONS,
}
# Everything that --nemesis can name. The value "all" selects only FAULTS, since the scenarios are composed of them,
# and relays would hide from the clients what the other faults do to their packets.
NEMESES = {**FAULTS, **CONNECTIONS, **SCENARIOS}
