"""A property test of the workflow engine: generated programs of nested asyncio constructs, in virtual time.

Each program runs in five ways: with a replay at each suspension, from the worker's cache, with a crash before and after
each commit, with a hand-over after each step, and with a random mix. In each of them:

- the run ends, and each step commits once and is called once unless a crash has interrupted it;
- the outcome is that of plain asyncio, whose steps end at the times at which the run's steps have ended;
- compensation begins only when the steps that it follows have ended;
- in strict mode, each node ends as in a plain task that is cancelled at the same time;
- in lenient mode, only compensation starts after a cancellation, and each block that the run was in compensates.

changes.py also changes the program's code while it runs.
"""
