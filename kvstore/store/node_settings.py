"""Translates a member's settings into those of its Raft node."""

from typing import Final

from kvstore.settings.config import ServerConfig
from raft.config import Config
from raft.node import NodeConfig

# Thrifty replication: entries for followers outside the fastest majority are delayed by up to this long. That is enough
# to batch a few consecutive writes of one client.
THRIFT_SECONDS: Final = 0.005
INLINE_BYTES_MAX: Final = 64 << 10  # larger log writes run in a thread, so an entry can be applied meanwhile
UNLIMITED_RATE: Final = 1 << 50  # bytes per second; to the node, 0 means its own default limit


def node_config(member_id: int, config: ServerConfig) -> NodeConfig:
    return NodeConfig(
        core=Config(
            node_id=member_id,
            election_ticks=config.election_timeout // config.heartbeat_interval,
            pre_vote=config.pre_vote,
        ),
        tick_seconds=config.heartbeat_interval / 1000,
        initial_election_tick_advance=config.initial_election_tick_advance,
        sync="thread" if config.sync == "thread" else "inline",
        inline_bytes_max=INLINE_BYTES_MAX,
        thrift_seconds=THRIFT_SECONDS,
        snapshot_bytes_per_second=config.snapshot_bytes_per_second or UNLIMITED_RATE,
        catch_up_bytes=config.snapshot_catchup_bytes,
        catch_up_entries=config.snapshot_catchup_entries,
        check_fitness=True,
    )
