"""`kvctl check`: compare the keys of all members, and repair those that differ.

The result for a member is a row: a dict whose keys are among TITLES. Three of them are present only after a finding:

    wrong    the first keys in which the member differs from the majority
    alarm    "CORRUPT", if the member has that alarm
    error    why the member could not be compared
"""

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any, Final
from zlib import crc32

import typer

from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import base64_text, escaped, quote, say, write_table
from kvstore.kvctl.session import NoFields, Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client import Client


REPAIR_SECONDS: Final = 600.0  # long, because the healthy members are compared before the repair starts
PART_SECONDS: Final = 60.0  # the timeout for comparing one part of the keys
WRONG_KEYS_SHOWN: Final = 10
TITLES: Final = ("member", "hash", "revision", "compact_revision", "wrong", "alarm", "error")


async def check(
    session: NoFields,
    repair: Annotated[bool, typer.Option("--repair", help="Repair each corrupt member from a healthy one.")] = False,
) -> None:
    """Compare the keys of all members at one revision, and print the members and first keys that differ.

    The majority is taken to be correct. Members keep serving, and each uses up to half a core for the check. The exit
    code is 1 if members differ or could not be compared. For load tests, see `kvctl check perf` and `check datascale`.

    A member with a CORRUPT alarm also counts as corrupt, because the periodic check compares more than keys.

    With --repair, a corrupt member stops serving until it has copied a healthy member's data, and its alarm is cleared.

    Examples:

    kvctl check -w table

    kvctl check --repair
    """
    rows, disputed_keys = await _compare(session.client)
    for alarm in (await session.client.alarms()).alarms:
        if alarm.type == "CORRUPT" and alarm.member_id in rows:
            rows[alarm.member_id]["alarm"] = alarm.type
    corrupt_ids = [member for member, row in rows.items() if _is_corrupt(row)]
    if repair:
        await _repair(session.client, corrupt_ids)
    _print_members(session, rows.values())

    if disputed_keys:
        raise Failure(
            f"the members' data differs, and no majority agrees on {_cell_text(disputed_keys)}: "
            "compare `kvctl get --consistency=s` of each member, and keep the one that is right"
        )
    if corrupt_ids:
        if repair:
            say("the corrupt members are being repaired; `kvctl check` shows when the repair is done")
            return
        raise Failure("the members' data differs: `kvctl check --repair` repairs the corrupt members")
    if any("error" in row for row in rows.values()):
        raise Failure("not every member could be compared")
    if session.is_for_people:
        say("the keys agree; only the periodic check (--corrupt-check-time) also compares tasks, TTLs and quotas")


def _is_corrupt(row: dict[str, Any]) -> bool:
    if "wrong" in row:
        return True
    # Ignore the alarm of a member that did not respond. It may be down for a repair, which must not be started twice.
    return "alarm" in row and "error" not in row


def _print_members(session: Session, rows: Iterable[dict[str, Any]]) -> None:
    document = []
    texts = []
    for row in rows:
        wrong_keys = [base64_text(key) for key in row.get("wrong", [])]
        document.append(row | {"wrong": wrong_keys})
        texts.append({title: _cell_text(value) for title, value in row.items()})
    write_labelled(session, document, texts, TITLES)


def write_labelled(session: Session, document: Any, rows: list[dict[str, str]], titles: Iterable[str]) -> None:
    """Print rows, each a dict from column title to text. A table omits the columns that no row has."""
    if session.write_out is WriteOut.TABLE:
        used = [title for title in titles if any(title in row for row in rows)]
        write_table([title.upper() for title in used], [[row.get(title, "") for title in used] for row in rows])
    else:
        session.show(document, *map(_labelled_line, rows))


def _labelled_line(row: dict[str, str]) -> str:
    return ", ".join(f"{title}: {text}" for title, text in row.items())


async def _compare(client: "Client") -> tuple[dict[int, dict[str, Any]], list[bytes]]:
    """Compare the keys part by part. Return the rows by member ID, and the keys on which no majority agrees."""
    from kvstore.pb.peer_pb2 import CheckRequest
    from kvstore.pb.peer_pb2_grpc import PeersStub

    rows: dict[int, dict[str, Any]] = {}
    disputed_keys: list[bytes] = []
    key = b""  # where the next part starts; empty before the first part and after the last
    revision = 0  # the first part is compared at the current revision, which the later parts reuse
    while key or not rows:  # there are no rows before the first part
        request = CheckRequest(key=key, revision=revision)
        part = await client._calls.read(lambda endpoint: PeersStub(endpoint.channel).Check, request, PART_SECONDS)
        key = part.next_key
        revision = part.revision
        disputed_keys += part.disputed
        for result in part.members:
            name = result.member.name or f"{result.member.ID:x}"
            row = rows.setdefault(result.member.ID, {"member": name, "hash": 0})
            row["hash"] = crc32(result.hash.to_bytes(4, "big"), row["hash"])  # combines the hashes of the parts
            row["revision"] = revision
            row["compact_revision"] = part.compact_revision
            if result.wrong:
                row["wrong"] = [*row.get("wrong", []), *result.wrong][:WRONG_KEYS_SHOWN]
            if result.error:
                row["error"] = result.error
        if key:
            _show_progress(f"compared up to {quote(key[:60])}")
    _show_progress("")  # clears the line

    for row in rows.values():
        if "error" in row:  # some of the member's keys were not hashed, so its hash is meaningless
            for title in ("hash", "revision", "compact_revision"):
                del row[title]
    return rows, disputed_keys


def _show_progress(text: str) -> None:
    """Replace the terminal's current line with the text."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


async def _repair(client: "Client", members: list[int]) -> None:
    from kvstore.pb.peer_pb2 import RepairRequest
    from kvstore.pb.peer_pb2_grpc import PeersStub

    for member in members:
        await client._calls.repeat(
            lambda endpoint: PeersStub(endpoint.channel).Repair, RepairRequest(member=member), REPAIR_SECONDS
        )


def _cell_text(value: Any) -> str:
    return " ".join(map(quote, value)) if isinstance(value, list) else escaped(str(value))
