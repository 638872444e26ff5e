"""One process of test_member_faults.py: a member, and callers that record the result of each increment in a file.

python -m tests.raft.counting_member DIRECTORY ADDRESS PEERS CALLERS INCREMENTS
"""

import asyncio
import sys
from pathlib import Path

from raft import Member, State


class Counter(State):
    value = 0

    def apply(self, amount):
        self.value += amount
        return self.value


async def call(member, path, increments):
    """Continue where the killed process stopped. Idempotency keys make it safe to repeat its last increment."""
    with path.open("ab", buffering=0) as results:
        for number in range(len(path.read_bytes().split()), increments):
            result = await member.execute(1, timeout=None, idempotency_key=f"{member.address} {path.name} {number}")
            results.write(b"%15d\n" % result)  # a record never crosses a page, so a kill cannot tear it
            await asyncio.sleep(0.01)  # leaves time for the faults


async def main(directory, address, peers, callers, increments):
    async with Member(Counter(), directory, address, peers.split(","), checkpoint_seconds=2) as member:
        paths = [Path(directory, f"results{caller}") for caller in range(int(callers))]
        calling = asyncio.gather(*[call(member, path, int(increments)) for path in paths])
        while request := (await asyncio.to_thread(sys.stdin.readline)).strip():
            if calling.done():
                calling.result()
            answer = int(member.is_leader) if request == "leads" else await member.read(vars, timeout=None)
            print(answer if request == "leads" else answer["value"], flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
