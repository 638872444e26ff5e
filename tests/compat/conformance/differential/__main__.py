"""Send random requests to kvstore and to a real etcd, and compare the responses.

Each seed generates one case (generator.py). A case that differs is shrunk and printed, and the search continues. The
exit code is 1 if any case differed. With `--members 3`, the requests go to a follower of three kvstore members.

A case has valid, borderline and invalid requests from several clients. They cover watches, leases, compactions,
nested transactions, users and permissions, locks, elections, membership, alarms and downgrades. Responses, error
codes and error texts are compared field by field, and watches by their sequences of events. IDs, terms and times are
normalized first. Hashes, the contents of a snapshot, and the version, sizes and indexes in Status are not compared.
The reference server has one member, and gets a Range in place of a RangeStream. `--theme` restricts the requests to
one kind. With three members, membership changes and MoveLeader are left out, and the lists of members are not
compared.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

import grpc

from tests.compat.conformance.differential import record
from tests.compat.conformance.differential.generator import HOW_OFTEN, Generator
from tests.compat.conformance.differential.servers import REFERENCES, running_pair
from tests.compat.conformance.differential.shrink import report
from tests.compat.suites import modules
from tests.support.figures import note, note_failure


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.compat.conformance.differential", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--reference", "--judge", choices=[*REFERENCES, modules.ETCD], default="3.5.1", help="the etcd version"
    )
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--cases", type=int, default=1_000_000_000)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--theme", choices=list(HOW_OFTEN), help="generate only cases of this kind")
    parser.add_argument("--members", type=int, choices=(1, 3), default=1)
    parser.add_argument("--jwt", action="store_true", help="use JWTs, which carry the auth revision")
    options = parser.parse_args()
    deadline = time.monotonic() + options.seconds
    cases = differences = 0
    with (
        tempfile.TemporaryDirectory() as folder,
        running_pair(Path(folder), options.members, options.reference, jwt=options.jwt) as pair,
    ):
        for seed in range(options.seed, options.seed + options.cases):
            if time.monotonic() > deadline:
                break
            cases += 1
            try:
                found = report(pair, Generator(seed, pair.served, options.members, options.theme).case())
            except grpc.RpcError as error:
                print(f"=== seed {seed}: stopping because a server does not respond: {error}", flush=True)
                differences += 1
                note_failure(f"seed {seed}")
                break
            if found:
                differences += 1
                note_failure(f"seed {seed}")
                print(f"=== seed {seed}\n{found}", flush=True)
    print(pair.coverage.report(options.reference))
    print(
        f"{cases} cases from seed {options.seed}, {pair.coverage.operations} operations compared with etcd"
        f" {options.reference}, {differences} cases differ"
    )
    note(
        reference=options.reference,
        kind=record.RANDOM,
        members=options.members,
        cases=cases,
        operations=pair.coverage.operations,
        differences=differences,
        **pair.coverage.as_json(),
    )
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
