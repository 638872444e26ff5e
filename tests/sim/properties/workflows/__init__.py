"""A property test of the workflow engine: generated programs of nested asyncio constructs, in virtual time.

Each program runs in five ways: with a replay at each suspension, from the worker's cache, with a crash before and after
each commit, with a hand-over after each step, and with a random mix. In each of them:

- the run ends, and each step commits once and is called once unless a crash has interrupted it;
- compensation begins only when the steps that it follows have ended;
- the function and each of its nodes end as in a plain asyncio task that is cancelled at the same time, and whose steps
  end at the times at which the run's steps have ended.

changes.py also changes the program's code while it runs, and upgrades.py resumes runs that release 0.7 has begun.
"""
