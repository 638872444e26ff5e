"""`python -m tests.properties.workflows FIRST COUNT [careless | WAY...]`: checks the programs of many seeds.

The digest of the journals must be the same on every version of Python.
"""

import sys
from collections import Counter
from hashlib import blake2b

from tests.properties.workflows.checks import WAYS, check, check_careless, quiet_engine
from tests.properties.workflows.worlds import Violation

first, count, ways = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:] or WAYS
found, journals = Counter(), blake2b(digest_size=8)
with quiet_engine():
    for seed in range(first, first + count):
        try:
            if ways == ["careless"]:
                found[": ".join(check_careless(seed))] += 1
                continue
            journal = check(seed, ways)
        except Violation as violation:
            found[kind := f"VIOLATION {str(violation).partition(':')[0]}"] += 1
            print(violation if found[kind] == 1 else f"seed {seed}: {kind}", flush=True)
        else:
            found.update(programs=1, entries=len(journal))
            journals.update(repr([(one.kind, one.key, one.time_ms) for one in journal]).encode())
print(*[f"{number} {what}" for what, number in sorted(found.items())], f"journals {journals.hexdigest()}", sep="\n")
sys.exit(any("VIOLATION" in what for what in found))
