"""`python -m tests.sim.properties.workflows FIRST COUNT [careless | changes | resumes | WAY...]`

The digest of the journals must be the same on every version of Python.
"""

import gc
import sys
from collections import Counter
from hashlib import blake2b

from tests.sim.properties.workflows.changes import check_change
from tests.sim.properties.workflows.checks import WAYS, check, check_careless, check_resume, quiet_engine
from tests.sim.properties.workflows.worlds import Violation

first, count = map(int, sys.argv[1:3])
ways = sys.argv[3:] or WAYS
special = {
    "careless": check_careless,
    "changes": check_change,
    "resumes": check_resume,
}.get(ways[0])
counts = Counter()
journals = blake2b(digest_size=8)
gc.freeze()  # the programs leave much garbage, and each collection would visit all modules
with quiet_engine():
    for seed in range(first, first + count):
        try:
            if special:
                counts[": ".join(special(seed))] += 1
                continue
            journal = check(seed, ways)
        except Violation as violation:
            counts[kind := f"VIOLATION {str(violation).partition(':')[0]}"] += 1
            print(violation if counts[kind] == 1 else f"seed {seed}: {kind}", flush=True)
        else:
            counts.update(programs=1, entries=len(journal))
            counts["cancellations"] += any(entry.kind == entry.CANCELLING for entry in journal)
            journals.update(repr([(entry.kind, entry.key, entry.time_ms) for entry in journal]).encode())
print(*[f"{number} {what}" for what, number in sorted(counts.items())], sep="\n")
if not special:
    print(f"journals {journals.hexdigest()}")
sys.exit(any("VIOLATION" in what for what in counts))
