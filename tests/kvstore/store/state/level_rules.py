"""The rules of feature levels that the logs of other tests do not reveal (tests/sim/properties/levels).

Each function gets a store with a worker, and returns whether the store follows the rule.
"""

import tempfile
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from kvstore.auth.table import Identity
from kvstore.client import txn
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, qualified
from kvstore.common.reserved import BACKUP_QUEUE, COMPARISON, QUEUE_KEYS, SUBSCRIPTION_KEYS
from kvstore.errors import NOT_CONFIRMED, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import FeatureLevel, HistoryCommand, MemberPublish, UserAdd, UserDelete
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import CANCELLED, FAILED, RUNNING, WAITING, LedgerTotals, Task, TaskCommand
from kvstore.queues.state.tasks import tasks as task_state
from kvstore.queues.state.tasks.admission import limits
from kvstore.queues.state.tasks.admission.ids import id_to_read
from kvstore.queues.state.tasks.commands import timers
from kvstore.queues.state.tasks.commands.indexing import has_index, needs_step
from kvstore.queues.state.tasks.ledger.deliveries import NO_TIMEOUT
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.message_copies import has_copy
from kvstore.queues.state.tasks.tables.schedules import read_schedule
from kvstore.queues.state.tasks.timer_rows import SECOND
from kvstore.queues.state.tasks.totals import bump_tokens
from kvstore.store.state.cluster.member_changes import TIMELINE
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord
from kvstore.store.state.mvcc import entry_cost
from kvstore.store.state.receipts import OPAQUE
from kvstore.store.state.txn import net_writes
from tests.kvstore.queues.state.task_support import WORKER, ack, feed_of_two, group, put
from tests.kvstore.queues.state.workflow_fields import encoded
from tests.kvstore.queues.state.workflows.support import Runs, signal, then
from tests.kvstore.store.state.auth_support import permission, setup

RULES = {}  # the level at which each begins; it is a number, since a released level must not move with its constant
NO_SPACE = pb.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
ORDERED = TaskCommand(set_subscription={"subscription": {"name": "o", "key": b"k", "is_ordered": True}})
ATTEMPT_COUNTER = pb.PutRequest(key=SUBSCRIPTION_KEYS + b"o\tattempts", value=bytes(100))
SCHEDULE = {"name": "s", "next_ms": 101_000, "task": {"queue": "q", "keep_ms": 1}}
SCHEDULED_ID = "s@1970-01-01T00:01:41Z"


def from_level(level):
    return lambda rule: RULES.setdefault(rule, level)


async def holds(rule, level):
    with tempfile.TemporaryDirectory() as folder:
        runs = Runs(Path(folder))
        with closing(runs.state):
            ClusterTable(runs.store).bootstrap([MemberRecord(id=1, name="m", peer_urls=("http://m:1",))])
            await runs.must(FeatureLevel(level=level))
            await runs.work(10)
            return await rule(runs)


def task(id_="a", queue="q", **options):
    return Task(id=id_, queue=queue, **options)


def exists(runs, id_):
    return runs.state.applier.queues.lifecycle.has_task(id_)


def all_timers(runs):
    return [row[1:] for row, _ in runs.store.scan(b"qt", b"qu").rest()]


async def refuses(runs, request, **options):
    [result] = await runs.apply(request, **options)
    return isinstance(result, KvError)


async def log_in(runs, queue, kind=Permission.READWRITE):
    runs.user = "root"
    await runs.must(*setup())
    await runs.must(pb.AuthRoleRevokePermissionRequest(role="web", key=b"a", range_end=b"n"))
    await runs.must(permission("web", QUEUE_KEYS + queue.encode(), kind=kind))
    runs.user = "ann"


# Users


@from_level(1)
async def lease_of_a_worker_is_protected(runs):
    await log_in(runs, "other")
    return await refuses(runs, pb.LeaseRevokeRequest(ID=WORKER))


@from_level(1)
async def only_root_submits_jobs(runs):
    await log_in(runs, BACKUP_QUEUE)
    return await refuses(runs, TaskCommand(submit={"tasks": [task(queue=BACKUP_QUEUE)]}))


@from_level(1)
async def only_root_acknowledges_jobs(runs):
    await runs.work(queues=[BACKUP_QUEUE])
    await runs.submit(task(queue=BACKUP_QUEUE))
    await log_in(runs, BACKUP_QUEUE)
    return await refuses(runs, ack(runs.held("a")))


@from_level(7)
async def repeated_cancellation_needs_no_permission(runs):
    cancel = TaskCommand(cancel={"id": "a"})
    tag = bytes(8) + OPAQUE + b"key"
    await runs.submit(task())
    await log_in(runs, "q")
    await runs.must(cancel, tag=tag)
    runs.user = "root"
    await runs.must(pb.AuthUserRevokeRoleRequest(name="ann", role="web"))
    runs.user = "ann"
    return not await refuses(runs, cancel, tag=tag)


# Ids


@from_level(7)
async def signal_resolves_a_qualified_id(runs):
    await runs.start()
    return not await refuses(runs, KeysOp(request_txn=then(signal(qualified("q", "r")))))


@from_level(7)
async def query_resolves_a_qualified_id(runs):
    await runs.start()
    return id_to_read(runs.store, Identity("", 0), qualified("q", "r")) == "r"


@from_level(1)
async def message_avoids_a_taken_id(runs):
    command = await feed_of_two(runs)
    id_ = f"mail/{command.feed.id}/2.0"
    await runs.submit(task(id_, "other"))
    await runs.must(command)
    return exists(runs, qualified(command.feed.queue, id_))


@from_level(1)
async def schedule_avoids_a_taken_id(runs):
    await runs.submit(task(SCHEDULED_ID, "other"))
    await runs.ask(set_schedule={"schedule": SCHEDULE})
    await runs.wait(1)
    return exists(runs, qualified("q", SCHEDULED_ID))


@from_level(1)
async def group_ignores_a_task_that_reuses_the_id_of_a_member(runs):
    await runs.submit(task("last", waits_for=1, keep_ms=1), task(queue="other", then="last", keep_ms=1))
    await runs.cancel("last")
    await runs.cancel("a")
    group_failure, *deletions = all_timers(runs)
    runs.state.time += SECOND
    await runs.ask(due={"timers": deletions})
    await runs.submit(*group("b"), task(queue="other"))
    await runs.cancel("a")
    await runs.ask(due={"timers": [group_failure]})
    return runs.state_of("last") != FAILED


@from_level(2)
async def existing_group_gets_no_new_members(runs):
    await runs.submit(*group("a"))
    await runs.submit(task("new"), *group("b"))
    return not exists(runs, "b")


@from_level(4)
async def follow_up_with_the_unique_key_of_a_duplicate_is_skipped(runs):
    await runs.submit(task())
    await runs.finish("a", tasks=[task(unique_key="u"), task("b", unique_key="u")])
    return not exists(runs, "b")


# Full stores and quotas


@from_level(2)
async def full_store_skips_a_scheduled_run(runs):
    await runs.ask(set_schedule={"schedule": SCHEDULE | {"next_ms": 1}})
    await runs.ask(due={"timers": all_timers(runs), "is_full": True})
    return not runs.ledger.running


async def deletes_early(runs):
    await runs.submit(task())
    await runs.finish("a")
    await runs.ask(due={"early": all_timers(runs)})
    return not exists(runs, "a")


@from_level(2)
async def timers_may_fire_early(runs):
    return await deletes_early(runs)


@from_level(7)
async def timers_no_longer_fire_early(runs):
    return not await deletes_early(runs)


@from_level(4)
async def full_store_accepts_progress(runs):
    await runs.must(ORDERED, NO_SPACE)
    return not await refuses(runs, ATTEMPT_COUNTER)


@from_level(4)
async def full_store_accepts_a_dead_letter(runs):
    await runs.must(ORDERED, NO_SPACE)
    [subscription] = runs.ledger.subscriptions.values()
    return not await refuses(runs, TaskCommand(add_dead_letter={"name": "o", "id": subscription.id}))


@from_level(7)
@patch.object(net_writes, "_PROGRESS_MARGIN_BYTES", 0)
async def quota_that_is_far_exceeded_refuses_progress(runs):
    await runs.must(ORDERED, QuotaCommand(set={"prefix": {"prefix": SUBSCRIPTION_KEYS, "max_bytes": 1}}))
    return await refuses(runs, ATTEMPT_COUNTER)


@from_level(7)
async def quota_limits_the_result_of_a_message(runs):
    await runs.must(await feed_of_two(runs))
    await runs.must(QuotaCommand(set={"prefix": {"prefix": SUBSCRIPTION_KEYS, "max_bytes": 1}}))
    return isinstance(await runs.complete(runs.assigned[0], result=bytes(10_000)), KvError)


# Limits, which are lowered here


@from_level(1)
@patch.object(task_state, "STARTS_MAX", 1)
async def starts_of_an_entry_are_limited(runs):
    await runs.submit(task(), task("b"))
    return runs.state_of("b") != RUNNING


@from_level(1)
@patch.object(timers, "DUE_BYTES_MAX", 0)
async def work_of_timers_is_limited(runs):
    await runs.submit(task(delay_ms=1))
    await runs.wait(1)
    return not runs.ledger.running


@from_level(1)
@patch.object(entry_cost, "ENTRY_COPIED_BYTES", 1)
async def copies_of_a_put_are_limited(runs):
    await runs.state.put(b"k", bytes(100_000))
    return await refuses(runs, pb.PutRequest(key=b"k", ignore_value=True))


@from_level(1)
@patch.object(entry_cost, "ENTRY_COPIED_BYTES", 1)
async def copies_of_a_txn_are_limited(runs):
    await runs.state.put(b"k", bytes(100_000))
    return await refuses(runs, pb.TxnRequest(success=[{"request_put": {"key": b"k", "ignore_value": True}}]))


@from_level(1)
@patch.object(limits, "QUEUES_ALL_MAX", 1)
async def queues_are_limited(runs):
    return await refuses(runs, TaskCommand(submit={"tasks": [task(queue="other")]}))


@from_level(7)
@patch.object(limits, "QUEUES_ALL_MAX", 1)
async def shortcut_counts_the_queue_of_a_failure_handler(runs):
    return await refuses(runs, TaskCommand(submit={"tasks": [task(on_failure={"queue": "other"})]}))


@from_level(7)
@patch.multiple(limits, QUEUES_ALL_MAX=1, SHARE_PARTS=1)
async def team_has_a_share_of_queues(runs):
    await runs.must(QuotaCommand(set={"prefix": {"prefix": QUEUE_KEYS + b"team", "max_bytes": 10_000}}))
    return not await refuses(runs, TaskCommand(submit={"tasks": [task(queue="team")]}))


@from_level(1)
@patch.object(limits, "_ACCEPTED_FACTOR", 0)
async def final_task_without_room_is_cancelled(runs):
    await runs.submit(task("last", "other", waits_for=1), task(then="last"))
    await runs.finish("a")
    return runs.state_of("last") == CANCELLED


@from_level(4)
@patch.object(limits, "_ACCEPTED_FACTOR", 0)
async def failure_handler_without_room_is_cancelled(runs):
    await runs.submit(task(queue="other", failure={"id": "b"}))
    return runs.state_of("a") == CANCELLED


# Options


@from_level(4)
async def stalled_attempt_has_no_run_timeout_even_if_its_token_is_not_packed(runs):
    await runs.submit(task(run_timeout_ms=1000))
    beat = TaskCommand(work={"is_beat": True}).SerializeToString()
    stalled = encoded(2, bytes([11 << 3, runs.held("a").number]))  # `work.stalled`, as a varint instead of a list
    with patch.object(TaskCommand, "SerializeToString", return_value=beat + stalled):
        await runs.must(TaskCommand())
    return runs.held("a").due_time == NO_TIMEOUT


@from_level(1)
async def schedule_runs_once_for_each_time(runs):
    await runs.ask(set_schedule={"schedule": SCHEDULE})
    await runs.wait(1)
    await runs.finish(SCHEDULED_ID)
    await runs.wait(1)
    await runs.ask(set_schedule={"schedule": SCHEDULE})
    await runs.wait(1)
    return not runs.ledger.running


@from_level(4)
async def schedule_can_be_set_on_a_condition(runs):
    return await refuses(runs, TaskCommand(set_schedule={"schedule": SCHEDULE, "if_timer": 99}))


@from_level(4)
async def app_changes_only_its_own_schedule(runs):
    await runs.ask(set_schedule={"schedule": SCHEDULE})
    replace = TaskCommand(set_schedule={"schedule": SCHEDULE, "owner": "app"})
    delete = TaskCommand(delete_schedule={"name": "s", "owner": "app"})
    return await refuses(runs, replace) and await refuses(runs, delete)


@from_level(4)
async def submission_that_skips_duplicates_has_no_receipt(runs):
    await runs.ask(submit={"tasks": [task(keep_ms=1), task("b")], "txn": put(b"k"), "skip_duplicates": True})
    return b"r" not in runs.row_kinds()


@from_level(4)
async def group_can_allow_failures(runs):
    await runs.submit(task("last", waits_for=1, allow_failures=True), task(then="last"))
    await runs.dead_letter("a")
    return runs.state_of("last") == RUNNING


@from_level(7)
async def deadline_keeps_the_beginning_of_a_long_error(runs):
    await runs.submit(task(deadline_ms=1))
    await runs.ask(fail={"id": "a", "token": runs.held("a").number, "error": "first".ljust(ERROR_LENGTH_MAX)})
    await runs.wait(0.01)
    return runs.status("a").error.startswith("first")


@from_level(2)
async def outdated_dispatch_is_refused(runs):
    command = await feed_of_two(runs)
    command.feed.deferrals = 1
    return await refuses(runs, command)


@from_level(4)
async def put_can_keep_the_ttl(runs):
    await runs.must(KeysOp(request_put={"key": b"k", "ttl_ms": 1}), KeysOp(request_put={"key": b"k", "keep_ttl": True}))
    await runs.wait(1)
    return await refuses(runs, pb.PutRequest(key=b"k", ignore_value=True))


@from_level(9)
async def topic_that_keeps_its_keys_has_no_limits(runs):
    return await refuses(runs, QuotaCommand(set={"topic": {"topic": "t", "keep_keys": True, "max_bytes": 1}}))


@from_level(10)
async def txn_can_append(runs):
    revision = runs.store.current_revision
    await runs.apply(KeysOp(request_txn=then(KeysOp(request_append=txn.append("s", "a")))))
    return runs.store.current_revision > revision


@from_level(10)
async def history_of_a_prefix_can_be_kept(runs):
    await runs.must(HistoryCommand(keep={"prefix": b"k"}))
    return bool(runs.store.history.kept)


# Deploys


@from_level(10)
async def unfit_task_goes_to_another_worker(runs):
    await runs.submit(task())
    await runs.work(1, worker=6)
    return await runs.fail(runs.held("a"), is_unfit=True, is_final=True) != FAILED


@from_level(10)
async def refused_run_waits_for_a_busy_worker_without_a_backoff(runs):
    await runs.start()
    await runs.step("a")
    await runs.work(0, worker=6)
    return await runs.fail(runs.held(), is_astray=True, is_final=True) == WAITING


@from_level(10)
async def suspended_run_remembers_its_unfit_signals(runs):
    await runs.start()
    await runs.suspend(unfit_signals=1)
    return runs.ledger.find("r").task.unfit_signals == 1


@from_level(10)
async def follow_up_waits_for_the_turn_of_its_queue(runs):
    await runs.work(1, worker=6, queues=("chain", "other"))
    await runs.submit(task("first", "chain"))
    await runs.submit(task("a", "other"))
    await runs.finish("first", tasks=[task("second", "chain")])
    return runs.state_of("a") == RUNNING


# Gaps


async def ordered_with_gap(runs, **gap):
    await runs.must(ORDERED)
    [(queue, subscription)] = runs.ledger.subscriptions.items()
    check = {"queue": queue, "id": subscription.id, "checked": {"before_revision": 9}}
    await runs.ask(checked={"checks": [check | {"gap": {"first_revision": 2, "last_revision": 8, **gap}}]})
    return queue


@from_level(10)
async def gap_ends_at_its_last_change(runs):
    queue = await ordered_with_gap(runs, last_change_revision=5)
    return runs.ledger.subscriptions[queue].gap.last_change_revision == 5


@from_level(10)
async def subscriber_confirms_its_gap(runs):
    queue = await ordered_with_gap(runs)
    await runs.ask(checked={"checks": [{"queue": queue, "missed_revision": 20}]})
    return runs.ledger.subscriptions[queue].missed_revision == 20


# What a worker's code says


@from_level(11)
async def worker_supplies_limits(runs):
    await runs.ask(work={"worker": WORKER, "capacity": 1, "reports_starts": True})
    await runs.submit(task())
    await runs.ask(start={"attempts": [{"token": runs.held("a").number, "retries": 0}]})
    return await runs.fail(runs.held("a")) == FAILED


@from_level(11)
async def busy_worker_refuses_a_waiting_task(runs):
    await runs.work(0, worker=6)
    await runs.submit(task())
    refusal = {"id": "a", "token": runs.held("a").number}
    await runs.fail(runs.held("a"), is_unfit=True)
    await runs.ask(unfit={"worker": 6, "tasks": [refusal]})
    return runs.status("a").state == RUNNING


# What does not follow from a log's requests alone


@from_level(2)
async def member_can_name_the_timeline(runs):
    await runs.must(MemberPublish(member=1, timeline={"name": "t"}))
    return runs.store.engine.get(TIMELINE) == b"t"


@from_level(7)
async def restore_raises_the_fencing_tokens(runs):
    await runs.submit(task())
    return bump_tokens(runs.store, 1)


@from_level(7)
async def empty_store_has_an_index(runs):
    return has_index(runs.ledger.totals, runs.store.feature_level)


@from_level(7)
async def leader_indexes_old_tasks(runs):
    return needs_step(LedgerTotals(bytes=1), runs.store.feature_level)


@from_level(8)
async def leader_counts_old_finished_tasks(runs):
    return needs_step(LedgerTotals(bytes=1, is_indexed=True), runs.store.feature_level)


@from_level(12)
async def paused_schedule_stays_paused(runs):
    await runs.must(TaskCommand(set_schedule={"schedule": SCHEDULE | {"paused": True}}))
    await runs.must(TaskCommand(set_schedule={"schedule": SCHEDULE}))
    return read_schedule(TaskRows(runs.store), "s").paused


@from_level(12)
async def compensated_run_needs_a_confirmation(runs):
    await runs.submit(Task(id="r", queue="q", is_workflow=True))
    [attempt] = runs.assigned
    entry = {"kind": "FAILED", "compensated_from": 1}
    await runs.must(TaskCommand(complete={"id": "r", "token": attempt.number, "checkpoint": {"entry": entry}}))
    await runs.must(TaskCommand(fail={"id": "r", "token": attempt.number, "is_final": True}))
    [result] = await runs.state.apply(TaskCommand(retry={"id": "r"}))
    return result == NOT_CONFIRMED


@from_level(12)
async def forced_cancellation_frees_the_key(runs):
    await runs.submit(Task(id="a", queue="q", key="k"))
    await runs.ask(cancel={"id": "a", "force": True})
    return runs.status("a").state == CANCELLED


@from_level(12)
async def cancelled_task_keeps_its_key_if_its_id_is_reused(runs):
    await runs.submit(Task(id="a", queue="q", key="k"))
    token = runs.held("a").number
    await runs.ask(cancel={"id": "a"})
    await runs.submit(Task(id="a", queue="q", key="k"))
    return token in runs.ledger.running


@from_level(12)
async def change_of_an_outdated_policy_is_refused(runs):
    await runs.must(HistoryCommand(budget={"bytes": 1}))
    [result] = await runs.state.apply(HistoryCommand(budget={"bytes": 2}, expected_digest=7))
    return isinstance(result, KvError)


@from_level(12)
async def dead_letter_outlives_its_timer(runs):
    await runs.submit(task())
    await runs.fail(runs.held("a"), is_final=True)
    runs.state.time = 8 * 86_400 * SECOND
    await runs.ask(due={"timers": all_timers(runs)})
    return exists(runs, "a")


@from_level(12)
async def full_store_keeps_a_result(runs):
    await runs.submit(task(payload=bytes(1000)))
    await runs.must(TaskCommand(complete={"id": "a", "token": runs.held("a").number, "result": b"1"}))
    await runs.ask(prune={"ids": ["a"], "keeps_results": True})
    return runs.status("a").result == b"1"


@from_level(12)
async def comparison_of_a_topics_key_is_recorded(runs):
    key = {"key": b"kvstore/topics/t/k"}
    await runs.must(pb.TxnRequest(compare=[key], success=[{"request_put": key}]))
    return runs.store.get_latest(b"kvstore/topics/t:compared") is not None


@from_level(12)
async def backlogged_topics_are_recorded(runs):
    await runs.must(HistoryCommand(backlogged={"topics": [{"subscription": "s"}]}))
    return bool(runs.store.history.backlogged)


@from_level(12)
async def large_topics_are_recorded(runs):
    await runs.must(HistoryCommand(large={"topics": [{"prefix": b"kvstore/topics/t/"}]}))
    return bool(runs.store.history.large)


async def add_dead_letter(runs):
    await runs.must(ORDERED)
    [subscription] = runs.ledger.subscriptions.values()
    await runs.ask(add_dead_letter={"name": "o", "id": subscription.id, "place": {"revision": 1}})
    return f"o/{subscription.id}/1.0"


@from_level(12)
async def dead_letter_gets_a_copy(runs):
    id_ = await add_dead_letter(runs)
    await runs.ask(copy={"copies": [{"id": id_, "change": b"c"}]})
    return has_copy(TaskRows(runs.store), id_)


@from_level(12)
async def first_message_needs_no_indexing(runs):
    await add_dead_letter(runs)
    return runs.ledger.totals.is_indexed


@from_level(12)
async def queues_of_a_team_share_their_backlog(runs):
    for prefix in (b"a.", b"a/"):
        await runs.must(QuotaCommand(set={"prefix": {"prefix": QUEUE_KEYS + prefix, "max_bytes": 1000}}))
    await runs.submit(task(queue="a.q", payload=bytes(1000)))
    return await refuses(runs, TaskCommand(submit={"tasks": [task("b", "a/q")]}))


@from_level(12)
async def name_of_a_deleted_user_is_refused(runs):
    add = UserAdd(name="ann", cluster_keys=[b"key"])
    await runs.must(add, UserDelete(name="ann", cluster_keys=[b"key"]))
    return await refuses(runs, add)


@from_level(12)
async def alarm_of_a_comparison_stops_no_writes(runs):
    await runs.must(pb.AlarmRequest(action="ACTIVATE", memberID=2, alarm="CORRUPT"), request_id=COMPARISON)
    return not await refuses(runs, pb.PutRequest(key=b"k"))


@from_level(12)
async def cluster_has_an_epoch(runs):
    await runs.apply(FeatureLevel(level=runs.store.feature_level, epoch=7, origin=8))
    return runs.store.epoch.id == 7


@from_level(12)
async def worker_that_may_only_read_completes_nothing(runs):
    await runs.submit(task())
    await log_in(runs, "q", Permission.READ)
    return await refuses(runs, TaskCommand(complete={"id": "a", "token": runs.held("a").number}))


@from_level(12)
async def dismissed_member_of_a_group_gets_a_new_timer(runs):
    await runs.submit(*group("a", "b"))
    await runs.fail(runs.held("a"), is_final=True)
    before = all_timers(runs)
    await runs.ask(cancel={"id": "a", "dismiss": True})
    return bool(set(all_timers(runs)) - set(before))
