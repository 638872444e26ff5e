"""The specification keeps its invariants, its checks can fail, and the simulator's traces conform to it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raft.core.raw_node import RawNode
from raft.ready import Ready
from raft.types import ReadState
from tests.raft.spec import spin, traces
from tests.raft.spec.models import BUGS, MODELS, REQUIRED, Model, search
from tests.raft.spec.mutants import SURVIVORS, core_mutants, first_rejection
from tests.raft.spec.recorder import record
from tests.raft.spec.traces import validate, validate_seeds

pytestmark = pytest.mark.skipif(bool(spin.MISSING), reason=f"not installed: {', '.join(spin.MISSING)}")

# Models in which a planted bug shows within a second or two
CHEAP_MODELS = {
    "vote-is-not-durable": replace(MODELS["votes"], slow_disks=1),
    "snapshot-is-acknowledged-early": replace(MODELS["installs"], max_term=1, max_log=1),
    "read-before-first-commit": replace(MODELS["reads"], nodes=2, voters=2),
    "read-ignores-announced-entries": replace(MODELS["announced-reads"], nodes=2, voters=2),
    "append-carries-other-entries": replace(MODELS["logs"], nodes=2, voters=2, max_term=1),
    "commit-of-unverified-entries": MODELS["small"],
    "heartbeat-ignores-match-index": MODELS["small"],
}


@pytest.mark.slow
@pytest.mark.parametrize("model", dict.fromkeys(CHEAP_MODELS.values()))
def test_cheap_model_has_no_violation_without_a_planted_bug(model: Model, tmp_path: Path) -> None:
    found = search(tmp_path, model, compiler=spin.QUICK)
    assert (found.violation, found.exhaustive) == ("", True), found.counterexample
    assert found.actions["Commit"]


@pytest.mark.slow
def test_model_with_every_feature_compiles(tmp_path: Path) -> None:
    everything = Model(max_term=1, max_log=1, delayed=1, slow_disks=1, max_reads=1, changes=1)
    everything = replace(everything, commands=True, pre_vote=True, check_quorum=True, transfers=True, snapshots=True)
    assert spin.build(tmp_path, "explore.pml", everything.definitions()).exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*CHEAP_MODELS, "announcement-survives-its-term", "pair-ignores-outgoing-voters"])
def test_planted_bug_yields_a_counterexample(name: str, tmp_path: Path) -> None:
    found = search(tmp_path, CHEAP_MODELS.get(name, MODELS[BUGS[name].model]), BUGS[name], spin.QUICK)
    assert (found.violation, found.exhaustive) == (BUGS[name].violates, False)
    assert "BecomeLeader" in found.counterexample


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_yields_a_counterexample_in_its_full_model(name: str, tmp_path: Path) -> None:
    assert search(tmp_path, MODELS[BUGS[name].model], BUGS[name]).violation == BUGS[name].violates


def test_planted_bugs_and_known_survivors_are_up_to_date() -> None:
    assert all(bug.planted() != spin.SPECIFICATION and bug.model in MODELS for bug in BUGS.values())
    assert set(SURVIVORS) <= {mutant.name for mutant in core_mutants()}


def test_every_model_has_required_actions() -> None:
    assert all(REQUIRED[name] and set(REQUIRED[name]) <= set(spin.ACTIONS) for name in MODELS)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return spin.build(tmp_path_factory.mktemp("replay"), "replay.pml")


@pytest.fixture(scope="module")
def lines(program: Path) -> list[str]:
    """A short trace, which is accepted as it is."""
    lines = record(1, seconds=2).lines
    verdict = validate(program, lines)
    assert (verdict.rejection, verdict.line) == ("", len(lines))
    return lines


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(2, 6), pytest.param(range(6, 101), marks=pytest.mark.long)], ids=str)
def test_traces_of_the_simulator_are_accepted(program: Path, seeds: range) -> None:
    assert validate_seeds(program, seeds)


def raised(position: int) -> Callable[[list[str]], list[str]]:
    """Return a function that adds 1 to the number at `position` in a trace line."""

    def change(words: list[str]) -> list[str]:
        words[position] = str(int(words[position]) + 1)
        return [" ".join(words)]

    return change


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "change", "rejection"),
    [
        pytest.param("state", raised(2), "the term is", id="another term"),
        pytest.param("state", raised(10), "the commit index is", id="another commit index"),
        pytest.param("created", raised(6), "the code creates another message", id="another message"),
        pytest.param("created", lambda _: [], "the code omits a message", id="a missing message"),
        pytest.param("created", lambda words: [" ".join(words)] * 2, "does not create", id="an extra message"),
        pytest.param("Receive", raised(6), "has not transmitted", id="a message that nobody sent"),
        pytest.param("Apply", raised(-1), "an entry's data is", id="another applied entry"),
        pytest.param("Propose", raised(2), "another message|an entry's data", id="another command"),
        pytest.param("BeginSave", lambda words: [f"BeginSave {words[1]} 0"], "not enabled", id="no fsync"),
        pytest.param("EndSave", lambda _: [], "the saved term is", id="a missing save"),
        pytest.param("Timeout", lambda words: [f"Propose {words[1]} -1"], "not enabled", id="a follower proposes"),
        pytest.param("Timeout", lambda words: [f"Usurp {words[1]}"], "no such action", id="an unknown action"),
        pytest.param("state", lambda words: [" ".join(words[:-1])], "too few numbers", id="a short line"),
        pytest.param("state", lambda words: [" ".join([*words, "0"])], "too many numbers", id="a long line"),
    ],
)
def test_tampered_trace_is_rejected(
    program: Path, lines: list[str], name: str, change: Callable[[list[str]], list[str]], rejection: str
) -> None:
    at = next(number for number, line in enumerate(lines) if line.startswith(f"{name} "))
    verdict = validate(program, [*lines[:at], *change(lines[at].split()), *lines[at + 1 :]])
    assert any(text in verdict.rejection for text in rejection.split("|")), verdict.rejection
    assert verdict.line > at


@pytest.mark.slow
def test_invariants_are_checked_during_a_replay(lines: list[str], tmp_path: Path) -> None:
    broken = spin.SPECIFICATION.replace("elected[me.term] == NONE", "false")
    verdict = validate(spin.build(tmp_path, "replay.pml", specification=broken), lines)
    assert verdict.rejection == "it violates ElectionSafety"


@pytest.mark.slow
def test_trace_is_rejected_if_a_read_index_is_lowered_before_the_driver_gets_it(
    program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_ready = RawNode.ready

    def ready_with_stale_reads(node: RawNode) -> Ready:
        listed = len(node.raft.read_states)  # the trace has these results already, with their right indexes
        ready = real_ready(node)
        ready.reads[:listed] = [ReadState(read.context, read.index - 1) for read in ready.reads[:listed]]
        return ready

    monkeypatch.setattr(RawNode, "ready", ready_with_stale_reads)
    verdicts = (validate(program, record(seed, seconds=2).lines) for seed in range(1, 21))  # not every seed has reads
    rejection = next((verdict.rejection for verdict in verdicts if verdict.rejection), "")
    assert rejection == "the specification has not transmitted this message"


@pytest.mark.slow
def test_long_run_fails_if_an_action_is_never_taken(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traces, "record", lambda seed: record(seed, seconds=0.5))
    assert validate_seeds(program, [1])
    monkeypatch.setattr(traces, "COVERING_SEEDS", 1)
    assert not validate_seeds(program, [1])


@pytest.mark.slow
def test_trace_that_overflows_the_verifier_gets_no_verdict(program: Path, lines: list[str]) -> None:
    at = next(number for number, line in enumerate(lines) if line.startswith("Propose "))
    with pytest.raises(RuntimeError, match="no verdict"):
        validate(program, [*lines[:at], *[lines[at]] * 10_000])


@pytest.mark.slow
def test_mutant_that_acknowledges_before_its_fsync_is_rejected(program: Path) -> None:
    [mutant] = [mutant for mutant in core_mutants() if mutant.name.startswith("S-18_acknowledged")]
    assert "(leaves): the specification has not transmitted" in first_rejection(program, mutant, last_seed=1)
