"""`python -m tests.kvstore.fuzz --port client|peer|gateway --seconds N --seed S`: nothing may crash, hang or leak.

Each port gets its own input:

- `client`: The RPCs of etcd's API with arbitrary messages of their types, corrupt bytes, and invalid HTTP/2 frames.
- `peer`: Corrupt peer messages, from unknown senders and in the name of a member, and invalid HTTP/2 frames.
- `gateway`: The paths of the JSON gateway with arbitrary messages, corrupt JSON, and invalid HTTP/1.1.

After each batch of 150 inputs, the fuzzed member must accept a write, and all members must be running, have no
internal error in their logs, and hold the same data. At the end, no member may have grown by more than 20 asyncio
tasks or 160 MiB.

Some calls would stop the run without being a bug. AuthEnable locks the fuzzer out, a new voter that never starts can
cost the quorum, and MoveLeader and Defragment only take time. The fuzzer does not forge log entries from a real
member either, because members trust each other. kvstore's own services, such as Tasks, are fuzzed through the
gateway, but not with `--port client`.
"""

import argparse
import tempfile
import time
from pathlib import Path

from tests.kvstore.fuzz.ports import PORTS
from tests.kvstore.fuzz.target import fuzz, running_target


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.kvstore.fuzz", description=__doc__)
    parser.add_argument("--port", choices=sorted(PORTS), default="client")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    begin = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, running_target(Path(folder)) as target:
        port = PORTS[options.port](target)
        executions = fuzz(target, port.inputs(), port.send, options.seed, options.seconds)
        port.close()
    print(f"{options.port}: {executions} executions in {time.monotonic() - begin:.0f} s, 0 findings")


if __name__ == "__main__":
    main()
