"""Task error texts count towards the quota, but only from a feature level that older members do not support."""

import pytest

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.queues.state.task_support import Cluster


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize(("level", "counted"), [(levels.DELIVERY, 0), (levels.WRITES, len("oh"))])
async def test_error_texts_count_towards_the_quota_from_their_feature_level(
    cluster: Cluster,
    level: int,
    counted: int,
    retries: int,
) -> None:
    await cluster.state.apply(FeatureLevel(level=level))
    await cluster.work()
    await cluster.submit(Task(id="t", queue="q", retries=retries))
    before = cluster.state.store.task_bytes
    await cluster.fail(cluster.assigned[0])
    assert cluster.state.store.task_bytes - before == counted
