"""A short run of each fuzzer. Add a regression test here for each finding."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import strategies as st

from tests.kvstore.fuzz.peer import PeerPort
from tests.kvstore.fuzz.ports import PORTS
from tests.kvstore.fuzz.target import Target, fuzz, running_target, send_batch
from tests.support.seed import seeds, tries_all

pytestmark = pytest.mark.slow

# The run is limited by batches and not by time, so that its inputs do not depend on the machine's speed.
BATCHES = 2 if tries_all() else 1


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with running_target(tmp_path_factory.mktemp("fuzz")) as target:
        yield target


@pytest.mark.parametrize("seed", seeds("FUZZ_SEED"))
@pytest.mark.parametrize("name", PORTS)
def test_member_survives_fuzzing_of_each_port(target: Target, name: str, seed: int) -> None:
    port = PORTS[name](target)
    for number in range(seed, seed + BATCHES):
        send_batch(target, port.inputs(), port.send, number)
    target.check_leaks()
    port.close()


def test_fuzzer_reports_a_member_that_crashes(tmp_path: Path) -> None:
    with running_target(tmp_path) as target:

        def deadly(value: object) -> None:
            if isinstance(value, int) and value > 20:
                target.member.kill()

        with pytest.raises(AssertionError, match="has ended"):
            fuzz(target, st.integers(0, 1000), deadly, 1, 5.0)


def test_forwarded_keep_alive_without_leases_gets_a_response(target: Target) -> None:
    """The leader responds when the last lease is renewed, so an empty list of leases could make the call hang."""
    port = PeerPort(target, target.cluster.wait_leader())
    port.send(("/kvstore.v1.Leader/KeepAliveLeases", [b""], port.identity()))
    port.close()
