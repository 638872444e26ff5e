"""/debug/vars: the state of the process and of Raft, in the format and with the names of etcd."""

import json
import os
import resource
import sys
from typing import Any

from kvstore.common.redaction import redact_arguments
from kvstore.store.leases.leases import Leases
from kvstore.store.replica import Replica
from kvstore.version import VERSION


def variables(replica: Replica, leases: Leases) -> str:
    """Return the body of /debug/vars, with one variable per line. The variable `kvstore` replaces Go's `memstats`."""
    descriptor_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    values = {
        "cmdline": redact_arguments(sys.orig_argv),
        "file_descriptor_limit": descriptor_limit,
        "kvstore": {
            "version": VERSION,
            "pid": os.getpid(),
            "boot": replica.identity.boot,
            "revision": replica.store.current_revision,
            "compact_revision": replica.store.compact_revision,
            "waiting_requests": replica.waiting_requests,
            "leases": len(leases.lessor),
            "watchers": replica.hub.watcher_count,
        },
        "raft.status": _raft(replica),
    }
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in values.items()]
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _raft(replica: Replica) -> dict[str, Any]:
    status = replica.status()
    return {
        "id": f"{status.node_id:x}",
        "term": status.term,
        "vote": f"{status.vote:x}",
        "commit": status.commit,
        "lead": f"{status.leader_id:x}",
        "raftState": _state(status.role.name),
        "applied": replica.store.applied_index,
        "progress": {
            f"{member:x}": {
                "match": progress.match_index,
                "next": progress.next_index,
                "state": _state(progress.state.name),
            }
            for member, progress in status.progress.items()
        },
    }


def _state(name: str) -> str:
    """Spell a state as etcd does: PRE_CANDIDATE becomes StatePreCandidate."""
    return "State" + name.title().replace("_", "")
