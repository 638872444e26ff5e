"""Draws a cluster's shape, its settings and its episodes, and plays them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, NamedTuple

from tests.sim.member.options import Options
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.restarts import episodes
from tests.sim.member.restarts.cluster import Cluster
from tests.sim.member.testbed import SimTestbed

HARMLESS: Final = frozenset({"slow_machines", "small_limits", "reorder"})  # the conditions that a run may have


class Episode(NamedTuple):
    play: Callable[[Cluster], Awaitable[None]]
    weight: int
    voters_min: int = 1
    learners_min: int = 0
    can_accompany: bool = True  # False if it takes long, or needs settings that another such episode cannot have


EPISODES: Final = (
    Episode(episodes.rolling_restart, 5),
    Episode(episodes.restart_beside_unwell_learners, 3, learners_min=1),
    Episode(episodes.divergence, 6),
    Episode(episodes.fewer_voters, 3, voters_min=2),
    Episode(episodes.handover_amid_dispatch, 2, voters_min=2, can_accompany=False),
    Episode(episodes.outages, 2, voters_min=3, learners_min=1),
    Episode(episodes.slow_copy, 2, learners_min=1, can_accompany=False),
    Episode(episodes.full_store, 3, can_accompany=False),
)


class Script(NamedTuple):
    voters: int
    learners: int
    episodes: list[Episode]

    @classmethod
    def of(cls, options: Options) -> Script:
        """The first episode is drawn before the shape, so that those which need a large cluster are not rare."""
        rng = options.stream("script")
        weighted = [episode for episode in EPISODES for _ in range(episode.weight)]
        first = rng.choice(weighted)
        voters = max(first.voters_min, rng.choice([1] * 10 + [2] * 3 + [3] * 5 + [4, 5]))
        learners = max(first.learners_min, rng.choice([0, 1, 1, 1, 1, 2, 2, 2]))
        others = [one for one in weighted if one.can_accompany]
        others = [one for one in others if one.voters_min <= voters and one.learners_min <= learners]
        return cls(voters, learners, rng.sample([first, rng.choice(others)], 2))


class Restarts(RawWorkload):
    name = "restarts"

    @staticmethod
    def vary(options: Options) -> Options:
        script = Script.of(options)
        rng = options.stream("restart settings")
        plays = [episode.play for episode in script.episodes]
        diverges = episodes.divergence in plays
        settings = {
            "pre_vote": options.settings["pre_vote"],
            "sync": options.settings["sync"],
            "snapshot_count": 5,
            "snapshot_catchup_entries": rng.choice([0, 3]),
            "max_learners": 8,
            "replace_after": episodes.REPLACE_AFTER if episodes.outages in plays else 300.0,
            "quota_backend_bytes": episodes.QUOTA_BYTES if episodes.full_store in plays else 0,
            "initial_corrupt_check": rng.chance(0.8 if diverges else 0.2),
            "repair_from_peers": rng.chance(0.8),
            "corrupt_check_time": 0.0 if diverges and rng.chance(0.4) else 3.0,
            "corrupt_check_time_given": True,
        }
        return replace(options, members=script.voters, settings=settings)

    def __init__(self, testbed: SimTestbed) -> None:
        super().__init__(testbed)
        self._cluster = Cluster(self.world)
        for member in self.world.members:
            self._cluster.configure(member, self.rng.choice([None, None, None, "1s", "0", "0"]))

    async def run(self) -> None:
        cluster = self._cluster
        script = Script.of(self.world.options)
        await cluster.expect(30, lambda: all(one.is_published for one in cluster.well()), "no cluster has formed")
        if self.rng.chance(0.3):
            await cluster.want_voters(script.voters + 1)
            await episodes.check_vacancy_is_shown(cluster, script.voters + 1)
        await cluster.want_voters(script.voters)
        for _ in range(script.learners):
            await self._add_learner()
        if self.rng.chance(0.1):  # with a long log, a learner that needs a snapshot still has most of the entries
            for _ in range(120):
                await cluster.put(b"old")

        load = asyncio.create_task(cluster.keep_writing() if self.rng.chance(0.3) else asyncio.sleep(0))
        for episode in script.episodes:
            await cluster.put(b"probe")
            await cluster.settle()
            if len(cluster.votes.voters) >= episode.voters_min:
                self.world.note("episode", episode.play.__name__)
                await episode.play(cluster)
        load.cancel()

    async def _add_learner(self) -> None:
        vote_after = self.rng.choice(["1s"] * 6 + ["0", None])
        if vote_after is None or self.rng.chance(0.85):
            await self._cluster.join(vote_after, {})
            return

        world = self.world
        name = self.rng.choice(world.members).config.name
        world.warnings.clear()
        namesake = await self._cluster.join(vote_after, {"name": name})

        def is_logged_on_both_sides() -> bool:
            processes = [process for process, text in world.warnings if "name" in text and name in text]
            return {process is namesake.process for process in processes} == {True, False}

        violation = f"{namesake.name} has joined under the name {name}, which is in use, and not both sides have warned"
        await self._cluster.expect(5, is_logged_on_both_sides, violation)
