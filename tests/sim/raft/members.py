"""Members: an operator who adds, promotes and removes members while everything else goes on.

The operator usually sends the request to the leader, and does not wait for the result. A change may succeed, be
refused, or be lost or undone when its leader fails. A new member starts with an empty log and no configuration, at once
or some time after it was added. A removed member stops when it learns of its removal. In some seeds it keeps running as
if it did not know, which must not harm the cluster.
"""

from typing import final

from raft.types import Configuration, ConfigurationChange, NodeId, Role
from tests.sim.raft.process import Process
from tests.sim.raft.rng import SimRng
from tests.sim.raft.world import World

_VOTERS_MAX = 5


@final
class Members:
    def __init__(self, world: World) -> None:
        self._world = world
        self._left = world.options.joiners  # how many more members may join
        self._next: NodeId = max(world.options.nodes) + 1

    def change(self, rng: SimRng, span: int, number: int) -> Process | None:
        """Request a random membership change. Return the process that got the request."""
        world = self._world
        leaders = [p for p in world.processes.values() if p.raw is not None and p.raw.role is Role.LEADER]
        running = [p for p in world.processes.values() if p.raw is not None]
        if not running:
            return None
        asked = rng.choice(leaders) if leaders and rng.chance(0.9) else rng.choice(running)
        assert asked.raw is not None
        configuration = asked.raw.configuration
        kind = rng.choice(["learner", "voter", "promote", "promote", "remove", "remove", "remove_leader", "several"])
        change = getattr(self, f"_{kind}")(rng, span, configuration, asked)
        if change is None:
            return None
        change.context = b"change %d" % number
        asked.note("member", f"fault {number}: {kind} {change}")
        asked.change(change)
        return asked

    def _learner(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        new = self._join(rng, span, 1)
        return ConfigurationChange(learners=new) if new else None

    def _voter(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        new = self._join(rng, span, 1) if len(configuration.voters) < _VOTERS_MAX else ()
        return ConfigurationChange(voters=new) if new else None

    def _promote(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        if not configuration.learners or len(configuration.voters) >= _VOTERS_MAX:
            return None
        return ConfigurationChange(voters=(rng.choice(configuration.learners),))

    def _remove(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        members = configuration.members()
        return ConfigurationChange(removed=(rng.choice(members),)) if members else None

    def _remove_leader(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        return ConfigurationChange(removed=(asked.node_id,))

    def _several(
        self, rng: SimRng, span: int, configuration: Configuration, asked: Process
    ) -> ConfigurationChange | None:
        """Replace several voters at once. This is safe only with joint consensus, as the majorities may not overlap."""
        voters = configuration.voters
        room = max(_VOTERS_MAX - len(voters), 1)
        new = self._join(rng, span, rng.between(1, min(room, 2)))
        promoted = rng.sample(configuration.learners, rng.between(0, len(configuration.learners)))
        removed = rng.sample(voters, rng.between(0, len(voters) - 1 if voters else 0))
        if not (new or promoted or removed):
            return None
        demoted = tuple([one for one in removed if one % 2])  # these voters stay as learners
        return ConfigurationChange((*new, *promoted), demoted, tuple([one for one in removed if one not in demoted]))

    def _join(self, rng: SimRng, span: int, count: int) -> tuple[NodeId, ...]:
        """Create processes for new members."""
        new: list[NodeId] = []
        while self._left and len(new) < count:
            self._left -= 1
            process = self._world.join(self._next)
            self._world.clock.after(0 if rng.chance(0.7) else span, Process.restart, process)
            new.append(self._next)
            self._next += 1
        return tuple(new)
