"""Tests how kvctl starts, shows, signals, cancels and resumes the workflow runs of a Python app."""

import asyncio
import json
import pty
import subprocess
from datetime import datetime, timedelta

import pytest

from kvstore.embedded import Member
from kvstore.tasks import App, TaskCancelled, TaskFailed
from kvstore.tasks import workflows as wf
from tests.kvstore.client.clusters import BIN
from tests.kvstore.kvctl.processes import run
from tests.kvstore.tasks.workers import working
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SECONDS = 30
ESCAPE = "\x1b[2J\x9b\t\u202e"


@pytest.fixture
async def app():
    with Member() as member:
        async with App(member.address) as made:
            made.workflow(name="order")(order)
            yield made


@pytest.fixture
def kvctl(app):
    return lambda *words, stdin=b"": asyncio.to_thread(
        run, "kvctl", f"--endpoints={app.endpoints}", *words, stdin=stdin
    )


def echo(value):
    return value


async def order(number):
    await wf.step(echo, number)
    return await wf.wait_for("approved", timeout=timedelta(days=1))


async def suspended(handle, reason):
    async def check():
        return (await handle.info()).progress == reason

    await until(check)


async def show(kvctl, id_):
    """Return the facts that `task show` prints about a run, and the cells of its timeline."""
    facts, _, timeline = (await kvctl("task", "show", id_)).ok().decode().partition("Timeline:\n")
    return facts, [line.split("\t") for line in timeline.splitlines()]


async def test_run_is_submitted_shown_and_signalled(app, kvctl):
    (await kvctl("task", "submit", "order", "[7]", "--workflow", "--id=o")).ok()
    assert json.loads((await kvctl("task", "show", "o", "-w", "json")).ok())["journal"] == []
    async with working(app):
        await suspended(app.handle("o"), "signal approved")
    facts, (step, wait) = await show(kvctl, "o")
    assert (step[1:3], step[4], wait[1:4]) == (["step", "echo"], "7", ["wait", "approved", ""])
    assert float(step[3].removesuffix("s")) >= 0
    due = wait[4].removeprefix("until ")
    assert datetime.fromisoformat(due) - datetime.fromisoformat(wait[0]) == timedelta(days=1)
    assert f"Until: {due}\n" in facts
    assert "Waits for: signal approved\n" in facts

    for _ in range(2):
        assert (await kvctl("task", "signal", "o", "approved", '{"by": "ann"}', "--idempotency-key=k")).ok() == b"OK\n"
    async with working(app):
        assert await app.handle("o").result(SECONDS) == {"by": "ann"}
    assert [row[1:] for row in (await show(kvctl, "o"))[1][2:]] == [["signal", "approved", "", '{"by":"ann"}']]
    shown = json.loads((await kvctl("task", "show", "o", "-w", "json")).ok())
    assert [(one["number"], one["kind"]) for one in shown["journal"]] == [(1, "step"), (2, "wait"), (3, "signal")]
    assert (shown["is_workflow"], shown["journal"][0]["data"], shown["journal"][1]["wait"]) == (True, "Nw==", 86400)
    table = (await kvctl("task", "show", "o", "-w", "table")).ok().decode().partition("Timeline:\n")[2]
    kinds = [[cell.strip() for cell in line.split("|")[1:4:2]] for line in table.splitlines() if "|" in line]
    assert kinds == [["ENTRY", "KIND"], ["1", "step"], ["2", "wait"], ["3", "signal"]]
    assert b'"IsWorkflow" : true\n' in (await kvctl("task", "show", "o", "-w", "fields")).ok()
    (await kvctl("task", "signal", "o", "approved")).failed(1, "has finished")


async def test_ordinary_task_is_shown_without_the_fields_of_runs_and_takes_no_signal(kvctl):
    (await kvctl("task", "submit", "report", "--id=t")).ok()
    shown = json.loads((await kvctl("task", "show", "t", "-w", "json")).ok())
    assert list(shown) == ["id", "queue", "name", "payload", "state", "submitted_ms"]
    assert b'"TimeMs" : 0\n"Then" : ""\n"SubmittedMs" : ' in (await kvctl("task", "show", "t", "-w", "fields")).ok()
    (await kvctl("task", "signal", "t", "go")).failed(1, "not a workflow run")
    (await kvctl("task", "signal", "missing", "go")).failed(1, "no such task")
    (await kvctl("task", "signal", "t", "go", "yes")).failed(2, "'yes' is not JSON")
    assert "needs a name" in (await kvctl("task", "signal", "t", "")).error


async def test_signal_commits_with_the_other_operations_of_a_txn(app, kvctl):
    (await kvctl("task", "submit", "order", "[7]", "--workflow", "--id=o")).ok()
    script = b"""version("paid") = "0"\n\nput paid yes\nsignal o approved '["a b"]'\n\nsignal o refused\n"""
    (await kvctl("txn", stdin=script.replace(b" o ", b" missing "))).failed(1, "no such task")
    assert (await kvctl("txn", stdin=script)).ok() == b"SUCCESS\n\nOK\n\nOK\n"
    (response,) = json.loads((await kvctl("txn", "-w", "json", stdin=script)).ok())["responses"]
    assert list(response["Response"]) == ["response_signal"]
    assert b'"Succeeded" : false' in (await kvctl("txn", "-w", "fields", stdin=script)).ok()
    sent = [(entry.name, entry.data) for entry in await app.handle("o").journal()]
    assert sent == [("approved", b'["a b"]'), ("refused", b"null"), ("refused", b"null")]
    (await kvctl("txn", stdin=b"\nsignal o\n")).failed(1, "required: name", "kvctl task signal --help")


async def test_failed_run_is_shown_without_terminal_escapes_and_resumes_from_its_failed_step(app, kvctl):
    calls = []

    def reserve():
        calls.append("reserve")
        return "x" * 5000

    def ship():
        calls.append("ship")
        if calls.count("ship") == 1:
            raise ValueError(ESCAPE)

    @app.workflow(name="deliver")
    async def deliver():
        await wf.step(reserve)
        await wf.step.using(name=f"ship{ESCAPE}", retries=0)(ship)

    async with working(app):
        handle = await app.submit(deliver)
        with pytest.raises(TaskFailed):
            await handle.result(SECONDS)
        facts, rows = await show(kvctl, handle.id)
        assert all(text.isprintable() for text in [*facts.splitlines(), *[cell for row in rows for cell in row]])
        assert rows[0][4] == f'"{"x" * 199}...'
        assert (rows[1][2], rows[1][4]) == (r"ship\x1b[2J\u009b\t\u202e", r"ValueError: \x1b[2J\u009b\t\u202e")
        assert (await kvctl("task", "retry", handle.id)).ok() == b"1\n"
        await handle.result(SECONDS)
    assert calls == ["reserve", "ship", "ship"]
    assert [row[1] for row in (await show(kvctl, handle.id))[1]] == ["step", "step", "failed", "resume", "step"]


@pytest.mark.parametrize("force", [False, True])
async def test_cancelled_run_cancels_its_child_unless_it_is_forced(app, kvctl, force):
    inner = app.workflow(name="inner")(order)

    @app.workflow(name="outer")
    async def outer():
        await (await wf.child(inner.using(id="c"), 7)).result()

    async with working(app):
        handle = await app.submit(outer.using(id="p"))
        await suspended(handle, "child inner")
        await suspended(app.handle("c"), "signal approved")
        state = (await kvctl("task", "cancel", "p", *["--force"] * force)).ok()
        assert state.startswith(b"cancelled" if force else b"running")
        if force:
            await app.handle("c").signal("approved", 1)
            assert await app.handle("c").result(SECONDS) == 1
        for id_ in ["p"] if force else ["p", "c"]:
            with pytest.raises(TaskCancelled):
                await app.handle(id_).result(SECONDS)
    assert "Parent: p\n" in (await show(kvctl, "c"))[0]
    rows = {row[1]: (row[2], row[4]) for row in (await show(kvctl, "p"))[1]}
    assert (rows["child"], rows["child_end"][0], "cancel" in rows) == (("inner", "c"), "inner", not force)
    assert rows["child_end"][1].startswith("done 1" if force else "cancelled")


async def test_schedule_starts_workflow_runs(app, kvctl):
    (await kvctl("task", "schedule", "often", "order", "[7]", "--every=1s", "--workflow")).ok()

    async def runs():
        return (await app.client.tasks.find())[0]

    await until(runs)
    assert (await runs())[0].is_workflow


async def test_resuming_a_compensated_run_needs_a_confirmation(app, kvctl):
    @app.workflow(name="deliver")
    async def deliver():
        await wf.set_status({"stage": "shipping"})
        try:
            await wf.step.using(retries=0)(divmod, 1, 0)
        except ZeroDivisionError:
            await wf.step(echo, "refund")
            raise

    async def fail():
        async with working(app):
            with pytest.raises(TaskFailed):
                await handle.result(SECONDS)

    def at_terminal(answer):
        ours, theirs = pty.openpty()
        with open(ours, "wb", 0) as keyboard, open(theirs, "rb") as terminal:
            keyboard.write(answer)
            command = [BIN / "kvctl", f"--endpoints={app.endpoints}", "task", "retry", "o"]
            return subprocess.run(command, stdin=terminal, capture_output=True, check=False, timeout=SECONDS)

    handle = await app.submit(deliver.using(id="o"))
    await fail()
    assert 'Status: {"stage":"shipping"}\nCompensated: yes' in (await show(kvctl, "o"))[0]
    refused = await asyncio.to_thread(at_terminal, b"n\n")
    assert (refused.returncode, b"Resume anyway?" in refused.stderr, (await handle.info()).state) == (1, True, "failed")
    for words in (["o"], ["--queue=default", "--all"], ["o", "--from-step=divmod"]):
        outcome = await kvctl("task", "retry", *words)
        assert (outcome.code, "--yes" in outcome.error, (await handle.info()).state) == (1, True, "failed")
        assert "--all" not in words or (outcome.out, outcome.error.endswith(": o\n")) == (b"0\n", True)
        assert (await kvctl("task", "retry", "--yes", *words)).ok() == b"1\n"
        await fail()
    assert (await asyncio.to_thread(at_terminal, b"y\n")).stdout.strip() == b"1"


async def test_replay_lists_the_runs_that_new_code_would_lead_astray(app, tmp_path):
    code = """
from kvstore.tasks import App, workflows as wf
app = App()
@app.workflow(name="order")
async def order(number):
    await wf.step.using(name="echo")(print, %s)
    await wf.wait_for("approved")
"""
    async with working(app):
        for number in (7, 8):
            await suspended(await app.submit(app.functions["order"].using(id=f"o{number}"), number), "signal approved")
    outcomes = []
    for name, argument in (("same", "number"), ("other", "8")):
        (tmp_path / f"{name}.py").write_text(code % argument)
        words = ("replay", f"{name}:app", f"--endpoints={app.endpoints}")
        outcomes.append(await asyncio.to_thread(run, "kvstore", *words, PYTHONPATH=str(tmp_path)))
    assert outcomes[0].ok() == b"2 runs: 2 ok, 0 astray, 0 undecided\n"
    line, total = outcomes[1].out.decode().splitlines()
    assert line.startswith(
        f"astray\to7\torder\tthe replay went astray at {tmp_path}/other.py:6: it calls the step echo"
    )
    assert (outcomes[1].code, total) == (1, "2 runs: 1 ok, 1 astray, 0 undecided")


async def test_cancelling_a_run_without_a_worker_says_that_it_waits_for_one(app, kvctl):
    workflow = app.workflow(name="inner")(order)
    async with working(app):
        await suspended(await app.submit(workflow.using(id="p"), 7), "signal approved")
    output = (await kvctl("task", "cancel", "p")).ok()
    assert output.startswith(b"running; it is cancelled once a worker of the queue default has resumed it")
