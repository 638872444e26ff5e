"""Tests the parts of the robustness runner that depend on kvstore's code, which may change between its rare runs."""

from pathlib import Path

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.state.command import Op, encode_batch, encode_request
from raft.failpoints import POINTS
from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration, Entry, HardState
from tests.compat.suites import robustness, robustness_log, robustness_member
from tests.jepsen.mutants.case import read_cases


def test_failpoints_and_mutants_that_the_runner_names_exist() -> None:
    assert set(robustness_member.POINTS.values()) <= set(POINTS)
    assert set(robustness.MUTANTS) <= {case.name for case in read_cases()}


def test_only_a_check_of_the_results_is_an_objection() -> None:
    assert robustness.OBJECTION.search("    main_test.go:183: hash mismatch, node 1 has")[1] == "hash mismatch"
    assert robustness.OBJECTION.search("  \twatch: Failure: broke")[1] == "watch: Failure: broke"
    assert not robustness.OBJECTION.search("  \tlinearization: Timeout\n    traffic.go:179: Requiring minimal 100 qps")


def entry(index: int, term: int, key: bytes, sequence: int) -> Entry:
    request = encode_request(Op.PUT, PutRequest(key=key).SerializeToString(), 1, 1, sequence)
    return Entry(index, term, encode_batch(1, [request]))


def test_only_applied_requests_are_read_from_the_logs(tmp_path: Path) -> None:
    voters = Configuration((1, 2))
    logs = leader, deposed = [SegmentedStorage(tmp_path / name / "log") for name in ("leader", "deposed")]
    for log in logs:
        log.load()
        log.reset(0, 0, voters)
        log.save(HardState(1, 2, 1), [entry(1, 1, b"a", 1), entry(2, 1, b"overwritten", 2)], must_sync=True)
    leader.save(HardState(2, 1, 1), [entry(2, 2, b"b", 4), entry(3, 2, b"overtaken", 3)], must_sync=True)
    for segment in (tmp_path / "deposed/log").glob("*.log"):
        robustness_member.keep_segment("os.remove", (segment,))
    deposed.reset(3, 2, voters)
    for log in logs:
        log.save(None, [entry(4, 2, b"c", 5)], must_sync=True)
        log.close()

    found = robustness_log.requests([tmp_path / "leader", tmp_path / "deposed"])
    assert [request.put.key for request in found] == [b"a", b"b", b"c"]
    assert list(robustness_log.entries_of(tmp_path / "deposed")) == [1, 4]
