"""The same call with the same values is the same call."""

import asyncio
import json
from contextlib import suppress
from dataclasses import make_dataclass
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from google.protobuf.json_format import ParseDict
from pydantic import BaseModel, HttpUrl, SecretStr, create_model

from kvstore.tasks import App, NonRetryable
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.engine.moved_errors import with_current_modules
from kvstore.tasks.workflows.error_records import dump_error
from kvstore.tasks.workflows.identity import digest, short_digest
from kvstore.tasks.workflows.loop.branches import Branches
from tests.kvstore.tasks.workflows import released_journal
from tests.kvstore.tasks.workflows.histories import in_virtual_time
from tests.sim.properties.workflows.worlds import Kind, run_virtually


def dataclass_with(**defaults):
    return make_dataclass("Options", [(name, int, default) for name, default in defaults.items()])


def model_with(**defaults):
    return create_model("Options", **{name: (int, default) for name, default in defaults.items()})


@pytest.mark.parametrize("make_class", [dataclass_with, model_with])
@pytest.mark.parametrize("new_defaults", [{"dpi": 600}, {"dpi": 300, "added": 1}])
@in_virtual_time
async def test_changed_default_or_added_field_changes_no_call(history, make_class, new_defaults):
    def version(is_new):
        options = make_class(**new_defaults) if is_new else make_class(dpi=300)

        async def scan(given: options) -> int:
            await history.do(given.dpi)
            return given.dpi

        async def main():
            results = [await wf.step(scan, options(dpi=dpi)) for dpi in (300, 600, 300)]
            await wf.child(App().task(scan), options(dpi=300))
            await wf.wait_for("go")
            results += [await wf.step(scan, options(dpi=dpi)) for dpi in (600, 300)]
            await wf.sleep(1)
            return results

        return main

    assert await history.upgrade(version) == history.done == [300, 600, 300, 600, 300]
    assert await history.finish(version(is_new=False)) == history.done


@in_virtual_time
async def test_classes_with_one_name_and_equal_values_keep_their_own_records(history):
    async def main():
        for default in (300, 600):
            await wf.step(history.do, dataclass_with(dpi=default)(dpi=300))
        await wf.wait_for("go")
        return len(history.done)

    assert await history.upgrade(lambda is_new: main) == 2


@in_virtual_time
async def test_error_names_the_arguments_that_differ(history):
    async def mail(to, text, *, sender, urgent): ...

    def version(is_new):
        async def main():
            await wf.step(mail, "ann", text=str(is_new), urgent=is_new, sender="shop")
            await wf.wait_for("go")

        return main

    assert "(the difference is in text, urgent)" in await history.upgrade(version)


@in_virtual_time
async def test_exception_is_caught_after_its_class_has_moved(history):
    class OutOfLamps(NonRetryable):
        pass

    async def reserve():
        raise OutOfLamps

    async def main():
        try:
            await wf.step(reserve)
        except OutOfLamps:
            await wf.wait_for("go")
            return "caught"

    def version(is_new):
        OutOfLamps.__module__ = "shop.errors" if is_new else "shop"
        return main

    assert await history.upgrade(version) == "caught"


def test_exception_of_a_module_that_is_not_imported_yet_has_not_moved(tmp_path, monkeypatch):
    class OutOfChairs(Exception):
        pass

    (tmp_path / "lazy_supplier.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    record = json.loads(dump_error(OutOfChairs()))
    record["classes"][0] = "lazy_supplier.OutOfChairs"
    assert json.loads(with_current_modules(json.dumps(record).encode())) == record


class Source(BaseModel):
    url: HttpUrl
    hosts: dict[str, set[IPv4Address]] = {}
    password: SecretStr | None = None


@pytest.mark.parametrize(("new_url", "outcome"), [("http://a.test", "finished"), ("http://b.test", "is in what")])
@in_virtual_time
async def test_step_takes_a_model_that_a_workflow_takes(history, new_url, outcome):
    def version(is_new):
        async def main():
            hosts = sorted([f"192.0.2.{number}" for number in range(70)], reverse=is_new)
            await wf.step(history.do, Source(url=new_url if is_new else "http://a.test", hosts={"all": hosts}))
            await wf.wait_for("go")
            return "finished"

        return main

    assert outcome in await history.upgrade(version)


def test_masked_secret_identifies_no_call():
    with pytest.raises(TypeError, match="secrets"):
        digest(Source(url="http://a.test", password="word"))


def released_entries():
    text = Path(released_journal.__file__).with_suffix(".json").read_text()
    return [ParseDict(entry, Kind()) for entry in json.loads(text)]


@in_virtual_time
async def test_released_journal_replays(history):
    history.entries = released_entries()
    assert (await history.finish(released_journal.workflow(history, wf.finish)), history.done) == ("finished", [])


@pytest.mark.parametrize("error", [NonRetryable, asyncio.CancelledError, None])
@pytest.mark.parametrize("turns", range(5))
@in_virtual_time
async def test_finish_keeps_the_order_of_events_that_released_journals_have(history, turns, error):
    """Up to 0.7, `finish` used `shield`. The branch that waits first gets the signal, so each turn counts."""

    def version(is_new):
        async def undo(ended):
            await wf.step(history.do, "undo")
            ended.set()
            if error:
                raise error

        async def finishing(ended):
            with suppress(NonRetryable, asyncio.CancelledError):
                await (wf.finish if is_new else asyncio.shield)(undo(ended))
            await wf.step(history.do, f"finishing has {await wf.wait_for('number')}")

        async def sibling(ended):
            await ended.wait()
            for _ in range(turns):
                await asyncio.sleep(0)
            await wf.step(history.do, f"sibling has {await wf.wait_for('number')}")

        async def main():
            ended = asyncio.Event()
            await asyncio.gather(finishing(ended), sibling(ended))
            await wf.wait_for("go")
            return "finished"

        return main

    for number in (b"1", b"2"):
        history.append(Kind(kind=Kind.SIGNAL, name="number", data=number))
    assert (await history.upgrade(version), len(history.done)) == ("finished", 3)


def test_new_journal_has_all_that_a_released_worker_compares():
    for new, old in zip(run_virtually(released_journal.record()), released_entries(), strict=True):
        assert (new.key, new.call, new.branch) == (old.key, old.call, old.branch)
        assert new.numbers[: len(old.numbers)] == old.numbers


class Awaitable:
    def __init__(self, coroutine):
        self.coroutine = coroutine

    def __await__(self):
        return self.coroutine.__await__()


def with_timeout(coroutine):
    return asyncio.wait_for(coroutine, 5.0)


@pytest.mark.parametrize(
    ("wrap", "name"),
    [
        pytest.param(Awaitable, (), id="awaitable on Python 3.11"),
        pytest.param(Awaitable, ("_wrap_awaitable",), id="awaitable on Python 3.12"),
        pytest.param(with_timeout, ("_wait_in_place",), id="wait_for on Python 3.11"),
        pytest.param(with_timeout, ("wait_for",), id="wait_for on Python 3.12"),
    ],
)
@in_virtual_time
async def test_task_of_asyncio_keeps_the_name_that_a_release_has_given_it(history, monkeypatch, wrap, name):
    async def main():
        await asyncio.gather(wrap(wf.step(history.do, "charge")))
        await wf.wait_for("go")
        await asyncio.gather(wrap(wf.step(history.do, "ship")))
        return "finished"

    with monkeypatch.context() as released:
        released.setattr(Branches, "identity", lambda *_: name)
        history.deploy(main)
        await history.until_waiting()
    assert (await history.finish(main), history.done) == ("finished", ["charge", "ship"])
    branches = [entry.branch for entry in history.entries if entry.kind == Kind.STEP]
    assert branches == [short_digest(0, name, calls) for calls in (1, 2)]
