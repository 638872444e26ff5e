"""The fast path for a log entry that consists of *runs*: consecutive plain puts from one member and user.

`runs_to_apply` checks the whole entry in advance, so that `RunApplier` can write its puts without further checks. Two
kinds of request within such an entry still take the general path: a conditional put whose compare fails, and the
*trailing request* that may end a run, which dispatches or acknowledges a consumer group's messages.

For each revision, an *origin* tells the history which request has created it. A put with an idempotency tag gets a
*receipt*, by which a retry is recognised. The receipts of an entry are checked and stored together; ../receipts.py
explains their tags, names and generations.
"""

from typing import Final, final

from kvstore.auth.table import AuthTable
from kvstore.mvcc.group.write_group import WriteGroup
from kvstore.mvcc.receipts import GENERATION_BYTES
from kvstore.mvcc.schema import LEVEL_TASK_INDEX, LEVEL_WRITES
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import READ_AHEAD
from kvstore.pb.rpc_pb2 import Compare
from kvstore.state.apply.request_applier import EntryContext, RequestApplier
from kvstore.state.apply.run_parser import Run, runs_of
from kvstore.state.apply.shortcuts import has_quota, put_plain, try_compare_and_set
from kvstore.state.operations import Result
from kvstore.state.origins import encode_author, encode_plain_origin
from kvstore.state.receipts import GENERATION_AT, INLINE, RECEIPT_HEAD, Receipts, user_suffix

_PAUSE_INTERVAL: Final = 16  # the number of puts between two checks of whether to yield to the event loop


def runs_to_apply(group: WriteGroup, batch: bytes) -> list[Run]:
    """Return the runs of an entry if all its requests are new, and no permission or quota can refuse its puts.

    The list is empty if the entry does not qualify.
    """
    runs = runs_of(batch)
    # A member numbers its requests with (boot, sequence). `group.seen` has the newest one that was applied.
    newest_by_member: dict[int, tuple[int, int]] = {}
    for run in runs:
        newest = newest_by_member.get(run.member) or group.seen(run.member)
        is_new = (run.boot, run.sequences[0]) > newest
        if not is_new or _needs_general_path(group, run):
            return []
        newest_by_member[run.member] = (run.boot, run.sequences[-1])
    return runs


def _needs_general_path(group: WriteGroup, run: Run) -> bool:
    # At older levels, the general path removes the fields that the level does not have.
    if run.trailing_request is not None and group.feature_level < LEVEL_TASK_INDEX:
        return True
    if run.idempotency_tags and group.feature_level < LEVEL_WRITES:
        return True
    if group.quotas is not None and any(has_quota(group, key) for key in run.keys):
        return True
    table = group.auth.table
    return table.enabled and not _is_allowed(table, run)


def _is_allowed(table: AuthTable, run: Run) -> bool:
    """Whether the user may write all keys of the run, and read those that its conditional puts compare."""
    if any(table.refuse_write(run.who, key) for key in run.keys):
        return False
    return not any(table.refuse_read(run.who, run.keys[index]) for index in run.conditions)


@final
class RunApplier:
    def __init__(self, general_path: RequestApplier, member_id: int, boot: int) -> None:
        self._general_path = general_path
        self._receipts = general_path.receipts
        self._member_id = member_id
        self._boot = boot

    async def try_apply(self, entry: EntryContext, runs: list[Run]) -> bool:
        """Apply the runs. Returns False, with nothing changed, if a put is a retry or its tag has a bad timestamp."""
        # `user_tags`, `receipt_names` and `receipt_revisions` each get one item for every put that has a tag.
        user_tags: list[bytes] = []  # each idempotency tag, together with its user
        for run in runs:
            if run.idempotency_tags:
                user_tags += _user_tags_of(run.idempotency_tags, run.who.user)
        receipt_names = _names_if_all_new(self._receipts, user_tags) if user_tags else []
        if receipt_names is None:  # not all tags are new and valid
            return False

        receipt_revisions: list[int] = []
        time_budget = entry.group.budget()
        for run in runs:
            is_ours = run.member == self._member_id and run.boot == self._boot  # its clients wait on this member
            entry.group.user = run.who.user
            revisions = await self._apply_puts(entry, run, is_ours, time_budget)
            for index in run.idempotent_puts:
                receipt_revisions.append(revisions[index])

            if run.trailing_request is not None:
                result = await self._general_path.apply(entry, run.trailing_request, is_ours)
                if is_ours:
                    trailing_sequence = run.sequences[-1]
                    entry.results.append((trailing_sequence, result))
                entry.position += 1
                await time_budget.pause_if_spent()
            entry.group.see(run.member, (run.boot, run.sequences[-1]))  # stores the member's newest applied request

        if user_tags:
            _remember_puts(self._receipts, receipt_names, user_tags, receipt_revisions)
        return True

    async def _apply_puts(self, entry: EntryContext, run: Run, is_ours: bool, time_budget: Budget) -> list[int]:
        """Apply the puts of a run, and return the store's revision after each. The steps are inlined for speed."""
        group = entry.group
        cold_reads = group.store.engine.cold
        author = encode_author(run.member, run.who.user)
        revisions: list[int] = []  # not always consecutive, since a put over an expired key first deletes that key
        for index, key in enumerate(run.keys):
            if index % READ_AHEAD == 0:
                next_keys = run.keys[index : index + READ_AHEAD]
                if entry.origins:  # empty until the entry's first write, before which no pause is needed
                    await time_budget.pause_if_spent()
                if cold_reads.is_active():  # the rows may be on disk, so threads load them
                    await cold_reads.warm_for_apply(next_keys)
                group.read_ahead(next_keys)  # one lookup for all of them

            condition = run.conditions.get(index) if run.conditions else None
            result: Result | None  # None if the compare has failed
            if condition is None:
                result = put_plain(group, key, run.values[index], is_ours)
            else:
                compare = Compare.FromString(condition.compare)
                result = try_compare_and_set(group, [compare], key, run.values[index], is_ours)

            if result is not None:
                entry.origins.append(encode_plain_origin(group.revision_varint, entry.position, author))
            else:
                assert condition is not None, "only a failed compare needs the general path"
                result = await self._general_path.apply(entry, condition.request(), is_ours)

            revisions.append(group.current_revision)
            if is_ours:
                entry.results.append((run.sequences[index], result))
            entry.position += 1
            if entry.position % _PAUSE_INTERVAL == 0 and time_budget.spent():
                await time_budget.pause()
        return revisions


def _user_tags_of(tags: list[bytes], user: str) -> list[bytes]:
    if not user:
        return tags
    suffix = user_suffix(user)
    return [tag + suffix for tag in tags]


def _names_if_all_new(receipts: Receipts, user_tags: list[bytes]) -> list[bytes] | None:
    """Return the name for each new receipt, or None if any put is a repeat or has an out-of-range timestamp."""
    # Usually all tags have the same live generation. Each receipt then has only one possible name, the end of its tag.
    names = [tag[GENERATION_AT:] for tag in user_tags]
    # If the lowest and the highest name begin with the same generation, so do all names between them.
    generation = min(names)[:GENERATION_BYTES]
    is_one_generation = max(names).startswith(generation)
    if is_one_generation and generation in receipts.live_generations:
        return names if _are_new(receipts, names) else None
    return _names_across_generations(receipts, user_tags)


def _names_across_generations(receipts: Receipts, user_tags: list[bytes]) -> list[bytes] | None:
    new_names: list[bytes] = []
    names_to_check: list[bytes] = []
    for tag in user_tags:
        # A key without a timestamp may have a receipt in the current generation, which comes first, or the previous.
        possible_names = receipts.possible_names(tag)
        if not possible_names:
            return None
        new_names.append(possible_names[0])
        names_to_check += possible_names
    return new_names if _are_new(receipts, names_to_check) else None


def _are_new(receipts: Receipts, names: list[bytes]) -> bool:
    are_distinct = len(set(names)) == len(names)
    return are_distinct and not receipts.rows.has_any(names)


def _remember_puts(receipts: Receipts, names: list[bytes], user_tags: list[bytes], revisions: list[int]) -> None:
    """Store the receipts. Each is only a head, since the response to a plain put is empty."""
    pack = RECEIPT_HEAD.pack  # looked up once, for speed; it keeps only the DIGEST of a tag
    rows = receipts.rows
    for index, tag in enumerate(user_tags):
        rows.put_receipt(names[index], pack(tag, INLINE, revisions[index]))
