"""Sends random requests to kvstore and to a real etcd, and compares all responses and watch events.

These tests use fixed seeds; `python -m tests.compat.conformance.differential` runs others. known.py lists the allowed
differences. A failure prints the seed, the shrunk steps and both responses. Add those steps to FOUND, which runs first.
"""

from collections.abc import Iterator

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import v3election_pb2 as pb_election
from kvstore.pb import v3lock_pb2 as pb_lock
from kvstore.pb.auth_pb2 import Permission
from tests.compat.conformance.differential import record
from tests.compat.conformance.differential.cases import BASE, LEASE, MEMBER, SYNC, WATCH, Case, Names, Step
from tests.compat.conformance.differential.coverage import Coverage
from tests.compat.conformance.differential.generator import Generator
from tests.compat.conformance.differential.known import KNOWN, Seen, excuse
from tests.compat.conformance.differential.runner import Pair
from tests.compat.conformance.differential.servers import REFERENCES, is_installed, running_pair
from tests.compat.conformance.differential.shrink import report, shrink
from tests.support.seed import share

SEEDS = {("3.5.1", 1): range(60), ("3.4.23", 1): range(60, 100), ("3.5.1", 3): range(100, 130)}
TRIED = 4  # seeds per configuration; `make test-all` tries them all


def put(key: bytes, value: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def delete(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


def nested(*ops: pb.RequestOp) -> pb.RequestOp:
    return pb.RequestOp(request_txn=pb.TxnRequest(success=ops))


def watch(**fields: object) -> Step:
    return Step(WATCH, pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields)))  # type: ignore[arg-type]


END = Step(SYNC, pb.WatchProgressRequest())

SIGNED_IN: Case = [  # enables auth and logs in root and ann, who may read and write [b, c)
    *(Step("UserAdd", pb.AuthUserAddRequest(name=name, password=word)) for name, word in (("root", "r"), ("ann", "p"))),
    Step("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root")),
    Step("RoleAdd", pb.AuthRoleAddRequest(name="b")),
    Step(
        "RoleGrantPermission",
        pb.AuthRoleGrantPermissionRequest(name="b", perm=Permission(permType="READWRITE", key=b"b", range_end=b"c")),
    ),
    Step("UserGrantRole", pb.AuthUserGrantRoleRequest(user="ann", role="b")),
    Step("AuthEnable", pb.AuthEnableRequest()),
    *(
        Step("Authenticate", pb.AuthenticateRequest(name=name, password=word))
        for name, word in (("root", "r"), ("ann", "p"))
    ),
]

FOUND: dict[str, Case] = {
    # The check for duplicate keys treats an open range end as an ordinary string.
    "delete everything from a key on and put it again": [
        watch(key=b"\0", range_end=b"\0", prev_kv=True),
        Step("Txn", pb.TxnRequest(success=[delete(b"a", b"\0"), put(b"ab")])),
        Step("Txn", pb.TxnRequest(success=[delete(b"a", b"\0"), nested(put(b"ab", b"1"))])),
        END,
    ],
    # The limit is applied first, and only the remaining keys are sorted.
    "sort target without an order, cut by the limit": [
        Step("Put", pb.PutRequest(key=b"b")),
        Step("Put", pb.PutRequest(key=b"a")),
        Step("Range", pb.RangeRequest(key=b"a", range_end=b"\0", limit=1, sort_target=pb.RangeRequest.MOD)),
        Step("Range", pb.RangeRequest(key=b"a", range_end=b"\0", limit=2, sort_target=pb.RangeRequest.MOD)),
    ],
    # The revision is validated before the range. The request is not sent to etcd 3.5; the expected response is 3.7's.
    "watch of an empty range from a negative revision": [watch(key=b"c", range_end=b"a", start_revision=-1)],
    # Outside a txn, a Range treats a negative revision as the latest one.
    "a range at a negative revision in a txn": [
        Step("Range", pb.RangeRequest(key=b"a", revision=-1)),
        Step("Txn", pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"a", revision=-1))])),
    ],
    # prev_kv comes from the previous revision, not from the previous change within the same revision.
    "put and delete of a key in one revision": [
        watch(key=b"\0", range_end=b"\0", prev_kv=True),
        Step("Txn", pb.TxnRequest(success=[nested(put(b"a", b"1")), nested(delete(b"\0", b"\0"))])),
        Step("Put", pb.PutRequest(key=b"a", value=b"2")),
        Step("Txn", pb.TxnRequest(success=[nested(put(b"a", b"3")), nested(delete(b"a"))])),
        Step("Put", pb.PutRequest(key=b"a", value=b"4")),
        Step("Txn", pb.TxnRequest(success=[delete(b"a", b"\0"), nested(put(b"a", b"5")), nested(delete(b"a"))])),
        watch(key=b"\0", range_end=b"\0", prev_kv=True, start_revision=BASE + 1),
        END,
    ],
    # Raft still tracks the removed learner for a moment, and reports its lag.
    "promote a learner that was removed": [
        Step("MemberAdd", pb.MemberAddRequest(peerURLs=["http://peer-1:7"], isLearner=True)),
        Step("MemberRemove", pb.MemberRemoveRequest(ID=MEMBER + 1)),
        Step("MemberPromote", pb.MemberPromoteRequest(ID=MEMBER + 1)),
    ],
    # etcd sends this error with a different status code than its table of errors lists.
    "remove the only member": [Step("MemberRemove", pb.MemberRemoveRequest(ID=MEMBER))],
    # If a contender campaigns again and cannot proclaim its new value, it resigns.
    "a campaign that cannot proclaim lets the next one go on": [
        Step("LeaseGrant", pb.LeaseGrantRequest(ID=1, TTL=100)),
        Step("Put", pb.PutRequest(key=b"l/1267")),
        Step("Campaign", pb_election.CampaignRequest(name=b"l", lease=1)),
        Step("Campaign", pb_election.CampaignRequest(name=b"l", lease=0x1267, value=b"1")),
    ],
    # Alarms are checked before the request is validated.
    "a lease that lives too long, under an alarm": [
        Step("Alarm", pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.CORRUPT)),
        Step("LeaseGrant", pb.LeaseGrantRequest(ID=1, TTL=(1 << 63) - 1)),
    ],
    # An empty password counts as no password, so nobody can log in with it.
    "a password is changed to an empty one": [
        *SIGNED_IN,
        Step("UserChangePassword", pb.AuthUserChangePasswordRequest(name="ann"), user="root"),
        Step("Authenticate", pb.AuthenticateRequest(name="ann")),
        Step("Authenticate", pb.AuthenticateRequest(name="ann", password="p")),
    ],
    # Only kvstore closes the stream.
    "a password is changed while its user watches": [
        *SIGNED_IN,
        Step(WATCH, watch(key=b"b").message, user="ann"),
        Step("UserChangePassword", pb.AuthUserChangePasswordRequest(name="ann", password="q"), user="root"),
        Step("Put", pb.PutRequest(key=b"b"), user="root"),
        END,
    ],
    # Only kvstore cancels the watch.
    "a role is revoked while its user watches": [
        *SIGNED_IN,
        Step(WATCH, watch(key=b"b").message, user="ann"),
        Step("UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="ann", role="b"), user="root"),
        Step("Put", pb.PutRequest(key=b"b"), user="root"),
        END,
    ],
    # A request is validated before it is authorized, even for an anonymous caller.
    "wrong requests of callers who may not call": [
        *SIGNED_IN,
        *(
            Step(call, message, user=user)
            for user in ("", "?", "ann")
            for call, message in (
                ("Put", pb.PutRequest()),
                ("Range", pb.RangeRequest()),
                ("DeleteRange", pb.DeleteRangeRequest()),
                ("Txn", pb.TxnRequest(success=[put(b"a"), put(b"a")])),
                ("MemberAdd", pb.MemberAddRequest(peerURLs=["foo"], isLearner=True)),
            )
        ),
    ],
    # For an empty or reversed range, the permission needs to cover only the key, and not the range end.
    "ranges that are none, of somebody with one permission": [
        *SIGNED_IN,
        *(
            Step("Range", pb.RangeRequest(key=key, range_end=end), user="ann")
            for key, end in ((b"b", b"a"), (b"b", b"b"), (b"ba", b"b"), (b"c", b"a"), (b"a", b"a"))
        ),
    ],
    # etcd implements locks and elections with its own Go client, which drops the status codes of errors.
    "recipes of nobody": [
        *SIGNED_IN,
        *(
            Step(call, message, user=user)
            for user in ("", "?")
            for call, message in (
                ("Lock", pb_lock.LockRequest(name=b"l")),
                ("Unlock", pb_lock.UnlockRequest(key=b"l/1")),
                ("Campaign", pb_election.CampaignRequest(name=b"l")),
                ("Proclaim", pb_election.ProclaimRequest()),
                ("Leader", pb_election.LeaderRequest(name=b"l")),
            )
        ),
    ],
}
OF_ONE_MEMBER = {"promote a learner that was removed", "remove the only member"}


@pytest.fixture(scope="module", params=list(SEEDS), ids=lambda param: f"etcd {param[0]} and {param[1]} of ours")
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    reference, members = request.param
    if not is_installed(reference):
        pytest.skip(f"etcd {reference} is not installed: {REFERENCES[reference]}")
    with running_pair(tmp_path_factory.mktemp("differential"), members, reference) as pair:
        yield pair


@pytest.mark.slow
@pytest.mark.parametrize("name", FOUND)
def test_case_that_once_differed_matches_etcd(pair: Pair, name: str) -> None:
    if pair.members > 1 and name in OF_ONE_MEMBER:
        pytest.skip("not applicable: members are compared between clusters of one")
    pair.play(FOUND[name])


@pytest.mark.slow
def test_responses_to_random_requests_match_etcd(pair: Pair) -> None:
    for seed in share(SEEDS[pair.reference, pair.members], TRIED, "DIFFERENTIAL_SEED"):
        found = report(pair, Generator(seed, pair.served, pair.members).case())
        assert not found, f"seed {seed}\n{found}"
    print(pair.coverage.report(pair.reference))


@pytest.mark.slow
@pytest.mark.parametrize("pair", [("3.5.1", 1)], indirect=True)
def test_injected_difference_is_found_and_shrunk(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the comparison can fail: the value of one put is dropped on its way to kvstore."""
    ask = pair.ours.start

    def forgetful(step: Step, names: Names):  # type: ignore[no-untyped-def]
        if isinstance(step.message, pb.PutRequest) and step.message.key == b"b":
            step = Step("Put", pb.PutRequest(key=b"b"))
        return ask(step, names)

    monkeypatch.setattr(pair.ours, "start", forgetful)
    case = [
        Step("Put", pb.PutRequest(key=b"a", value=b"1")),
        Step("Put", pb.PutRequest(key=b"b", value=b"1")),
        Step("Range", pb.RangeRequest(key=b"a", limit=5)),
        Step("Range", pb.RangeRequest(key=b"b", limit=5, revision=BASE + 2)),
    ]
    found = report(pair, case)
    assert "-- etcd" in found
    assert found.count("Step(") == 2, found
    assert "limit" not in found.partition("step")[0], found


def test_report_of_the_recorded_results_has_each_known_difference() -> None:
    text = record.report()
    assert [name for name, known in KNOWN.items() if known.what not in text] == []


def test_coverage_records_only_listed_error_texts() -> None:
    coverage = Coverage()
    for text in ("UNAVAILABLE: etcdserver: no leader", "UNKNOWN: open /data/db", "UNKNOWN: etcdserver: open /data/db"):
        coverage.see(text)
    assert coverage.as_json()["errors"] == {"no leader": 1}


def test_coverage_counts_error_texts_without_their_status_code() -> None:
    coverage = Coverage()
    for text in (
        *("UNAVAILABLE: etcdserver: no leader", "UNKNOWN: election: no leader"),
        *("UNKNOWN: context deadline exceeded", "RangeResponse {\n}"),
    ):
        coverage.see(text)
    assert dict(coverage.errors) == {
        **{"no leader": 1, "UNKNOWN: election: no leader": 1},
        **{"context deadline exceeded": 1},
    }


@pytest.mark.parametrize(
    ("ours", "row"),
    [
        ('RangeResponse {\nkvs {\nkey: "b"\n}\ncount: 9\n}', "ties"),
        ('RangeResponse {\nkvs {\nkey: "b"\n}\ncount: 8\n}', ""),
        ("RangeResponse {\ncount: 9\n}", ""),
        ("PERMISSION_DENIED: etcdserver: permission denied", ""),
    ],
)
def test_sort_ties_under_a_limit_allow_other_keys_but_no_other_difference(ours: str, row: str) -> None:
    message = pb.RangeRequest(key=b"a", limit=1, sort_target=pb.RangeRequest.VALUE)
    etcd = 'RangeResponse {\nkvs {\nkey: "a"\n}\ncount: 9\n}'
    assert excuse("3.5.1", Seen("Range", message, etcd, ours, 0)) == row


def test_same_seed_generates_the_same_case() -> None:
    assert Generator(7).case() == Generator(7).case()
    assert Generator(7).case() != Generator(8).case()


def test_revisions_are_relative_to_the_start_of_a_case() -> None:
    compare = pb.Compare(key=b"a", mod_revision=BASE + 2)
    request = pb.TxnRequest(compare=[compare], success=[pb.RequestOp(request_range=pb.RangeRequest(revision=7))])
    found = Names(100).sent(request)
    assert isinstance(found, pb.TxnRequest)
    assert found.compare[0].mod_revision == 102
    assert found.success[0].request_range.revision == 7
    assert request.compare[0].mod_revision == BASE + 2


def test_server_chosen_ids_are_translated_to_and_from_placeholders() -> None:
    names = Names(100, member_id=5)
    grant = pb.LeaseGrantRequest(ID=LEASE, TTL=7)
    assert names.sent(grant) == pb.LeaseGrantRequest(TTL=7)
    names.learn(LEASE, 0x7ABCDEF012345678)
    assert names.sent(pb.PutRequest(key=b"lock/%x" % LEASE, lease=LEASE)) == pb.PutRequest(
        key=b"lock/7abcdef012345678", lease=0x7ABCDEF012345678
    )
    assert names.seen(pb.DeleteRangeRequest(key=b"lock/7abcdef012345678")).key == b"lock/%x" % LEASE  # type: ignore[attr-defined]
    assert names.seen(pb.MemberRemoveRequest(ID=5)) == pb.MemberRemoveRequest(ID=MEMBER)


def test_shrinking_keeps_only_what_causes_the_failure() -> None:
    case = [Step("Put", pb.PutRequest(key=b"%d" % number, prev_kv=True)) for number in range(20)]

    def fails(candidate: Case) -> bool:
        keys = [step.message.key for step in candidate if isinstance(step.message, pb.PutRequest)]
        return b"3" in keys and b"17" in keys

    assert shrink(case, fails) == [Step("Put", pb.PutRequest(key=b"3")), Step("Put", pb.PutRequest(key=b"17"))]
