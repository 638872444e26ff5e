"""What the retention policies delete at a given usage."""

import pytest

from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.queues.space.retention import Policies, Usage, plan
from kvstore.queues.space.task_cuts import QueueUsage

DEFAULT = Policies(store_quota_bytes=1600, history=HistoryBudget())


def queue(name, prunable_bytes, *prefixes):
    return QueueUsage(name, prunable_bytes, prefixes)


@pytest.mark.parametrize(
    ("live", "old", "expected"),
    [
        pytest.param(1000, 200, (None, 0, 0), id="below 80 %"),
        pytest.param(1000, 400, (150, 0, 0), id="a compaction is enough"),
        pytest.param(1300, 0, (None, 180, 340), id="tasks down to 70 %"),
    ],
)
def test_a_nearly_full_store_gives_up_the_least_valuable_data_first(live, old, expected):
    deletions = plan(Usage(live_bytes=live, old_bytes=old, queues=[queue("q", 900)]), DEFAULT)
    assert (deletions.old_bytes_kept, deletions.task_bytes, deletions.topic_key_bytes) == expected
    assert not deletions.result_bytes


def test_nothing_is_deleted_without_a_policy():
    usage = Usage(live_bytes=10**12, old_bytes=10**12, has_alarm=True, queues=[queue("q", 10**9, b"q")])
    deletions = plan(usage, Policies(store_quota_bytes=0, history=HistoryBudget()))
    assert (deletions.old_bytes_kept, deletions.task_bytes, deletions.topic_key_bytes) == (None, 0, 0)


def test_what_an_inner_limit_prunes_counts_for_the_limit_around_it():
    queues = [queue("a", 300, b"", b"a"), queue("b", 500, b"")]
    usage = Usage(live_bytes=800, queues=queues, finished_bytes={b"": 800, b"a": 300})
    policies = Policies(store_quota_bytes=0, history=HistoryBudget(), max_finished_bytes={b"": 550, b"a": 100})
    assert plan(usage, policies).result_bytes == {"a": 200, "b": 50}
