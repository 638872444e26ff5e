"""/debug/vars: the state of the process and of Raft, in the format and with the names of etcd."""

import json
import os
import resource
import sys
from typing import TYPE_CHECKING, Any

from kvstore.common.redaction import redact_arguments
from kvstore.version import VERSION

if TYPE_CHECKING:
    from kvstore.member.server import KvServer


def variables(server: "KvServer") -> str:
    """Return the body of /debug/vars, with one variable per line. The variable `kvstore` replaces Go's `memstats`."""
    descriptor_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    values = {
        "cmdline": redact_arguments(sys.orig_argv),
        "file_descriptor_limit": descriptor_limit,
        "kvstore": {
            "version": VERSION,
            "pid": os.getpid(),
            "boot": server.identity.boot,
            "revision": server.store.current_revision,
            "compact_revision": server.store.compact_revision,
            "waiting_requests": server.waiting_requests,
            "leases": len(server.leases.lessor),
            "watchers": server.hub.watcher_count,
        },
        "raft.status": _raft(server),
    }
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in values.items()]
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _raft(server: "KvServer") -> dict[str, Any]:
    status = server.status()
    return {
        "id": f"{status.node_id:x}",
        "term": status.term,
        "vote": f"{status.vote:x}",
        "commit": status.commit,
        "lead": f"{status.leader_id:x}",
        "raftState": _state(status.role.name),
        "applied": server.store.applied_index,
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
