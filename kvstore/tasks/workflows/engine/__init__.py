"""Matches a workflow's calls with its journal, and carries out those that are new. Start at scheduler.py.

A replay is compared with the run's past by these rules:

- A branch is identified by its parent, by the name of its coroutine function, and by those arguments that are text or
  integers. The order in which different branches start does not count.
- A dataclass or a model matches its record if all fields have the same values, or if those that differ from their
  defaults do. A step that was in progress at a crash has at most a note, and is compared in the second way.
- An exception's class has moved if its module is gone, or is imported and lacks it, and exactly one other has the same
  name and ancestors of the same names.
- JSON data arrives as it was recorded, with a warning if it is not the declared text or number.

Each entry has a fingerprint of the run's past, which a replay must match. There is none in the entries between a failed
call and the resumption, once the function has polled with `asyncio.sleep(0)` or has awaited a bare `asyncio.Future()`,
as anyio's threads do, and in the entries that lenient.py describes. If the records do not fix all of such a past,
`kvstore replay` calls a run that would go on undecided, until its next entry with a fingerprint.
"""
