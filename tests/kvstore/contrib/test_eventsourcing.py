"""Runs the test cases that the library `eventsourcing` ships on its persistence module, and tests what they omit."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import DataError, IntegrityError, OperationalError, StoredEvent, Tracking
from eventsourcing.projection import Projection, ProjectionRunner
from eventsourcing.tests import application, persistence
from eventsourcing.utils import Environment

from kvstore.client import SyncClient, txn
from kvstore.client.errors import QuotaExceeded
from kvstore.contrib import eventsourcing as module
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

TXN_OPS = 2000  # one of the library's cases saves 1,000 events at once
LONG_CASES = ("test_performance", "test_concurrent_", "test_check_aggregate_fastforwarding_")


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(1, tmp_path_factory.mktemp("cluster"), flags=[f"--max-txn-ops={TXN_OPS}"]) as cluster:
        yield cluster.members[0].target


@pytest.fixture(autouse=True)
def factory(address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[module.KvstoreFactory]:
    """A factory with a new prefix. The environment has the same settings."""
    settings = {"PERSISTENCE_MODULE": module.__name__, "KVSTORE_URL": address, "KVSTORE_KEY_PREFIX": uuid4().hex}
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with closing(module.KvstoreFactory(Environment("TestCase", settings))) as factory:
        yield factory


class OnKvstore:
    """Gives one of the library's test classes a factory, and marks its expensive cases."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in dir(cls):
            if name.startswith(LONG_CASES):
                pytest.mark.long(getattr(cls, name))

    @pytest.fixture(autouse=True)
    def _bind(self, factory: module.KvstoreFactory) -> None:
        self.factory = factory
        self.env = factory.env


class View(module.KvstoreTrackingRecorder):
    def count(self, tracking: Tracking) -> None:
        self.insert_tracking(tracking, [txn.increment(self.prefix + b"count")])


class TestAggregateRecorder(OnKvstore, persistence.AggregateRecorderTestCase):
    def create_recorder(self):
        return self.factory.aggregate_recorder()


class TestApplicationRecorder(OnKvstore, persistence.ApplicationRecorderTestCase):
    def create_recorder(self):
        return self.factory.application_recorder()

    def test_insert_subscribe(self):
        self.optional_test_insert_subscribe()


class TestTrackingRecorder(OnKvstore, persistence.TrackingRecorderTestCase):
    def create_recorder(self):
        return self.factory.tracking_recorder()


class TestProcessRecorder(OnKvstore, persistence.ProcessRecorderTestCase):
    def create_recorder(self):
        return self.factory.process_recorder()


@pytest.mark.long
class TestNonInterleavingIds(OnKvstore, persistence.NonInterleavingNotificationIDsBaseCase):
    def create_recorder(self):
        return self.factory.application_recorder()


class TestFactory(OnKvstore, persistence.InfrastructureFactoryTestCase):
    def expected_factory_class(self):
        return module.KvstoreFactory

    def expected_aggregate_recorder_class(self):
        return module.KvstoreAggregateRecorder

    def expected_application_recorder_class(self):
        return module.KvstoreApplicationRecorder

    def expected_tracking_recorder_class(self):
        return module.KvstoreTrackingRecorder

    def tracking_recorder_subclass(self):
        return View

    def expected_process_recorder_class(self):
        return module.KvstoreProcessRecorder


class TestExampleApplication(OnKvstore, application.ExampleApplicationTestCase):
    expected_factory_topic = "kvstore.contrib.eventsourcing:KvstoreFactory"


class TestApplication(OnKvstore, application.ApplicationTestCase):
    pass


def events_of(originator_id: str, count: int) -> list[StoredEvent]:
    return [StoredEvent(originator_id, version, f"topic\n{version % 3}", b"\xff\n") for version in range(count)]


def test_pages_and_text_ids_lose_no_event(factory: module.KvstoreFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PAGE_EVENTS", 2)
    recorder = factory.application_recorder()
    saved = {name: events_of(name, 6) for name in ("", "a", "a/0", "a%2F0", str(uuid4()))}
    for events in saved.values():
        recorder.insert_events(events)
    for name, events in saved.items():
        assert recorder.select_events(name) == events
        assert recorder.select_events(name, gt=0, desc=True) == events[:0:-1]
        assert recorder.select_events(name, lte=4, desc=True, limit=3) == events[4:1:-1]
    assert [item.id for item in recorder.select_notifications(None, 3, topics=["topic\n2"])] == [3, 6, 9]


def test_refused_save_names_its_limit_and_records_nothing(factory: module.KvstoreFactory) -> None:
    recorder = factory.application_recorder()
    [event] = events_of("a", 1)
    with pytest.raises(DataError, match="--max-txn-ops"):
        recorder.insert_events(events_of("a", TXN_OPS // 2 + 1))
    with pytest.raises(DataError, match="--max-request-bytes"):
        recorder.insert_events([replace(event, state=bytes(800_000))])
    factory.client.set_prefix_quota(recorder.prefix, max_bytes=1)
    with pytest.raises(OperationalError) as refusal:
        recorder.insert_events([event])
    assert isinstance(refusal.value, QuotaExceeded)
    assert not factory.client.get(recorder.prefix, prefix=True).kvs


def test_operations_commit_only_with_their_save(address: str) -> None:
    with Application() as app, SyncClient(address) as client:
        aggregate = Aggregate()
        events = aggregate.collect_events()
        operations = [txn.increment(aggregate.id.hex)]
        app.save(*events, operations=operations)
        with pytest.raises(IntegrityError):
            app.save(*events, operations=operations)
        assert client.get(aggregate.id.hex).value == b"1"


def test_waiting_subscription_ends_its_wait_for_an_event_or_a_stop(factory: module.KvstoreFactory) -> None:
    recorder = factory.application_recorder()
    with ThreadPoolExecutor(1) as pool, recorder.subscribe() as subscription:
        first = pool.submit(next, subscription)
        wait_for(lambda: subscription._watch is not None, "the first wait")
        recorder.insert_events(events_of("a", 1))
        assert first.result().id == 1

        first_watch = subscription._watch
        rest = pool.submit(list, subscription)
        wait_for(lambda: subscription._watch is not first_watch, "the second wait")
        subscription.stop()
        assert rest.result() == []


def test_restarted_projection_counts_each_event_once() -> None:
    class Counting(Projection):
        def process_event(self, domain_event, tracking):
            self.view.count(tracking)

    for count in (1, 2):
        with ProjectionRunner(application_class=Application, projection_class=Counting, view_class=View) as runner:
            [recording] = runner.app.save(Aggregate())
            view = runner.projection.view
            view.wait(runner.app.name, recording.notification.id, timeout=120)
            assert int(view.client.get(view.prefix + b"count").value) == count
