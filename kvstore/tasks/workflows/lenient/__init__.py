"""The *lenient* mode, which workflows without `strict=True` use.

This mode lets new code change the past of a run, and raises a cancellation as an `Exception`. Both need heuristics for
what the author means. Released programs rely on these heuristics, so their bugs are fixed, but none are added.

A replay goes astray if it would run a step without a record where the journal has another step, or if it skips a
recorded step and calls the same function with other arguments. It also goes astray if it would reverse a race, by
cancelling a step, a timer or a wait that had ended. The journal shows that only in entries that were written with at
most 16 steps in progress, and for a signal only once another entry has followed. Elsewhere, neither a worker nor
`kvstore replay` notices it. A lenient run that goes astray is dead-lettered at once, without compensation, and its
parent sees that failure.

Each change of code has this effect on a run in progress:

- Change a step's body, or move its function to another module: no effect, if the step is recorded.
- Add a step: it runs at the next replay, even in a run that has passed that point. It takes no time there: no later
  signal arrives and no timer fires meanwhile. The same holds for `patched`, recorded values and the start of a child.
- Add a sleep or a wait: the run waits. Its other branches and timers stand still if the function comes to a recorded
  call afterwards. A cancellation is raised at the added wait, unless completed calls lie behind it. The run then goes
  astray, so that it can compensate when it is resumed without the wait. Guard the wait with `patched` if the function
  uses its result and then starts branches, because their calls may go unnoticed.
- Remove or reorder steps: recorded steps do not run again, and the worker warns if a run finishes without using one.
  One that has moved behind a call that raises counts as removed. Guard a removal with `patched` if the same function is
  called later, or if a run may have stopped right after the step.
- In one of several competing branches, remove or reorder operations, or add a wait at the end: a run goes astray if the
  winner would be cancelled. The order in which branches end, as `as_completed` shows it, is not recorded and may
  change. Call `patched` before the branches start.
- Replace or rename a step, rename the class of an argument, or change the arguments: the run goes astray. Guard the
  change with `patched`, or keep the old name with `name=`. A step that has had a `key=` from the start ignores its
  arguments.
- Rename a step and also move it: it runs as an added step, and so a second time. When the run finishes, the worker
  warns of the unused record. Keep the old name with `name=`.
- Change the duration of a `sleep` or an `asyncio.sleep`: a sleep stays over if a recorded call follows it in its
  branch, or if it is the last recorded call of a parallel branch. One that has begun begins anew. To keep its time,
  give a `sleep` a `name` from the start. An `asyncio.sleep` keeps its time if its line has the same names, constants
  and operators, as with jitter.
- Change the timeout of a `wait_for`, or one of asyncio: a wait that has begun keeps its duration.

`kvstore replay` also reports a run as undecided if the function uses the result of an added step, or skips a recorded
one.
"""
