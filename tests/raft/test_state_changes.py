"""Upgrades of a State's class, and the mistakes in a State that `raft_cluster` finds."""

import datetime
import itertools
import logging
import time
from contextlib import closing
from time import monotonic

import pytest

from raft import ConfigError, Diverged, State
from raft.member.attributes import Attributes, differences
from raft.testing.members import SimulatedCluster

pytestmark = pytest.mark.slow

A, B, C = (f"node{number}:7000" for number in (1, 2, 3))


class Seats(State):
    def __init__(self):
        self.seats = []

    def apply(self, seat):
        self.seats.append(seat)


class Waiting(Seats):
    def __init__(self):
        self.waiting = []
        super().__init__()

    def apply(self, seat):
        (self.waiting if seat == "wait" else self.seats).append(seat)


class Counted(Seats):
    count = 0

    def apply(self, seat):
        super().apply(seat)
        self.count += 1


class Renamed(State):
    def __init__(self):
        self.places = []

    def apply(self, seat):
        self.places.append(seat)


class Migrated(Renamed):
    def restore(self, dump):
        self.places = dump.get("places", dump.get("seats"))


@pytest.fixture
def deploy(raft_cluster):
    """A function that restarts members with a class, and executes and saves a command after each restart."""
    kinds = []
    clusters = []

    def deploy(kind, addresses=(A, B, C)):
        kinds.append(kind)
        if not clusters:
            clusters.append(raft_cluster(lambda: kinds[-1](), checkpoint_seconds=1, check=False))  # noqa: PLW0108
        [cluster] = clusters
        for address in addresses:
            cluster.start(address)
            cluster.execute(B, "seat")
            cluster.sleep(3)
        return cluster

    return deploy


@pytest.mark.parametrize("kinds", [(Seats, Waiting, Seats, Waiting), (Counted, Seats, Waiting)], ids=["add", "drop"])
def test_rolling_upgrade_adds_or_drops_an_attribute(deploy, kinds, caplog):
    for kind in kinds:
        cluster = deploy(kind)
    cluster.execute(A, "wait")
    cluster.sleep(3)
    found = [cluster.read(address, lambda state: (len(state.seats), state.waiting)) for address in (A, B, C)]
    assert (found, "differs" in caplog.text) == ([(3 * len(kinds), ["wait"])] * 3, False)


def test_upgrade_whose_new_attribute_old_commands_change_fails_at_its_first_member(deploy):
    deploy(Seats)
    cluster = deploy(Counted, [A])
    with pytest.raises(Diverged, match=r"new attributes \['count'\]"):
        cluster.read(A, vars)
    assert cluster.read(B, lambda state: len(state.seats)) == 4
    deploy(Seats, [A])
    assert cluster.read(A, lambda state: len(state.seats)) == 5


def test_restart_does_not_hide_that_old_commands_change_a_new_attribute(deploy):
    deploy(Seats)
    deploy(Counted, [A])
    with pytest.raises(Diverged, match=r"new attributes \['count'\]"):
        deploy(Counted, [A]).read(A, vars)


def test_restart_does_not_hide_a_difference_in_an_attribute_that_apply_creates(deploy):
    winners = ["ann"]

    class Lottery(Seats):
        def apply(self, seat):
            if seat == "draw":
                self.winner = winners.pop() if winners else "bob"

    cluster = deploy(Lottery)
    cluster.execute(B, "draw")
    cluster.sleep(3)
    [odd] = [one for one in (A, B, C) if cluster.read(one, lambda state: state.winner, stale=True) == "ann"]
    cluster.start(odd)
    cluster.execute(A if odd != A else C, "seat")
    cluster.sleep(3)
    with pytest.raises(Diverged, match="winner"):
        cluster.read(odd, vars)


def test_dropped_attribute_stays_dropped_after_further_restarts(deploy, caplog):
    for kind in (Counted, Seats, Seats):
        cluster = deploy(kind)
    assert len({cluster.read(address, lambda state: state.count) for address in (A, B, C)}) > 1
    assert "differs" not in caplog.text


def test_renamed_attribute_is_refused_unless_restore_moves_it(deploy):
    deploy(Seats)
    with pytest.raises(ConfigError, match=r"drops the saved attributes \['seats'\] and adds \['places'\]"):
        deploy(Renamed, [A])
    assert deploy(Migrated).read(A, lambda state: len(state.places)) == 6


class Queued(Seats):
    def __init__(self):
        self.seats = []
        self.queued = []

    def restore(self, dump):
        self.seats, self.queued = dump["seats"], dump.get("queued", dump.get("waiting"))


class Trimmed(Seats):
    def restore(self, dump):
        self.seats = dump["seats"]


@pytest.mark.parametrize("kind", [Queued, Trimmed])
def test_restore_renames_or_discards_an_attribute_that_an_earlier_upgrade_added(deploy, kind, caplog):
    deploy(Seats)
    deploy(Waiting).execute(A, "wait")
    deploy(Waiting)
    assert deploy(kind, [A, A, C, B]).read(A, lambda state: len(state.seats)) == 13
    assert "differs" not in caplog.text


def test_new_member_with_a_renamed_attribute_is_not_taken_for_an_earlier_version():
    upgraded = Attributes(state := Waiting())
    joined = Attributes(Queued())
    upgraded.restore({"seats": []}, Attributes(Seats()).layout())
    state.apply("wait")
    assert not differences(*[one.hashes(one.dump()[1]) for one in (upgraded, joined)])


def test_early_use_of_a_new_attribute_is_found_if_the_upgrade_also_removes_a_default():
    class Limited(Seats):
        limit = 10

    upgraded = Attributes(state := Waiting())
    earlier = Attributes(Limited())
    upgraded.restore({"seats": []}, earlier.layout())
    state.apply("wait")
    assert "new attributes ['waiting']" in differences(*[one.hashes(one.dump()[1]) for one in (upgraded, earlier)])


def test_rolling_upgrade_adds_a_field_to_a_dump_of_private_attributes(deploy, caplog):
    def private(*names):
        class Private(State):
            def __init__(self):
                self.restore({})

            def apply(self, seat):
                self._seats.add(seat)

            def dump(self):
                return {name: sorted(getattr(self, f"_{name}")) for name in names}

            def restore(self, dump):
                vars(self).update({f"_{name}": {*dump.get(name, ())} for name in names})

        return Private

    deploy(private("seats"))
    deploy(private("seats", "waiting"))
    assert "differs" not in caplog.text


def test_deleted_attribute_stays_deleted(deploy):
    class Deleting(Waiting):
        def apply(self, seat):
            vars(self).pop("waiting", None)

    assert deploy(Deleting).read(C, lambda state: dict(vars(state))) == {"seats": []}


def storing(value):
    return type("Storing", (Seats,), {"apply": lambda self, seat: self.seats.append(value())})


def creating_sometimes(turns):
    return type("Creating", (Seats,), {"apply": lambda self, seat: next(turns) or setattr(self, "flag", True)})


def restoring(restore, seats=list):
    def apply(self, seat):
        self.seats = seats({1: seat})

    return type("Restoring", (Seats,), {"apply": apply, "dump": lambda self: vars(self), "restore": restore})  # noqa: PLW0108


@pytest.mark.parametrize(
    ("kind", "size", "message"),
    [
        (storing(lambda: int(time.time()) // 3600), 3, "clocks differ"),
        (storing(lambda: str(datetime.datetime.now(datetime.UTC).date())), 3, "clocks differ"),
        (storing(lambda: time.strftime("%Y")), 3, "clocks differ"),
        (storing(lambda: time.gmtime().tm_yday), 3, "clocks differ"),
        (storing(lambda: time.ctime()[:3]), 3, "clocks differ"),
        (storing(lambda: monotonic() // 3600), 3, "clocks differ"),
        (restoring(lambda self, dump: dump["places"]), 1, "places"),
        (restoring(lambda self, dump: None), 1, "`restore` does not bring back"),
        (restoring(lambda self, dump: vars(self).update(dump), dict), 1, "turned a key into a string"),
        (storing(itertools.count().__next__), 3, r"not deterministic.*\['seats'\]"),
        (creating_sometimes(itertools.count()), 3, r"not deterministic.*\['flag'\]"),
        (storing(lambda: (1, 2)), 1, "cannot restore a tuple in Storing.seats"),
    ],
)
def test_simulated_cluster_fails_for_a_faulty_state(kind, size, message):
    cluster = SimulatedCluster(kind, size)
    cluster.execute(cluster.leader(), "seat")
    with pytest.raises((Diverged, TypeError, KeyError), match=message):
        cluster.close()


def test_simulated_cluster_accepts_a_state_that_logs_and_a_member_that_lags():
    def log():
        logging.getLogger("seats").error("booked at %s, %s", datetime.datetime.now(datetime.UTC), time.time())

    with closing(SimulatedCluster(storing(log))) as cluster:
        cluster.execute(C, "seat")
        cluster.partition([C])
        cluster.execute(A, "seat")


def test_own_dump_may_have_integer_keys_that_restore_converts_back(raft_cluster):
    class Numbered(State):
        def __init__(self):
            self.seats = {}

        def apply(self, command):
            self.seats[command] = "taken"
            return list(self.seats)

        def dump(self):
            return {"seats": self.seats}

        def restore(self, dump):
            self.seats = {int(number): name for number, name in dump["seats"].items()}

    cluster = raft_cluster(Numbered, size=1)
    assert cluster.execute(A, 7) == [7]
    cluster.close()  # checks that `restore` brings back what `dump` has saved
