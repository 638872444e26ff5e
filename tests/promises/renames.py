"""Edits that let released tests drive a member's jobs by today's names. No edit may change what a test expects."""

# The replacements under a path apply if the package under test has that file and the release does not.
RENAMES = {
    "kvstore/kvctl/invocation.py": {
        "commands import history_replay": "commands.history import replay as history_replay",
        "commands import history, job": "commands import job\nimport kvstore.kvctl.commands.history.restore as history",
        "commands.history.print_change": "commands.history.query.print_change",
        "commands.history.write_json": "commands.history.query.write_json",
        "commands.history_export": "commands.history.export",
        "commands.history_replay import": "commands.history.replica import",
        "kvctl.commands import check": "kvctl.commands import load as check",
        "commands.check import Outcome": "commands.load import Outcome",
        "importing.dumps import decode_entry": "importing.entries import decode_entry",
        "kvctl.session import run_reporting": "kvctl.invocation import run_reporting",
    },
    "kvstore/common/timeouts.py": {
        "Session(cast(Client, None))\n    kept": 'Session(Client("127.0.0.1:1"))\n    kept',
    },
    "kvstore/mvcc/reads/search.py": {'setattr(log, "_CHUNK",': 'setattr("kvstore.mvcc.reads.search.ROWS_MAX",'},
    "kvstore/rpc/client/grpc_types.py": {"rpc.client.status import STATUS": "rpc.client.grpc_types import STATUS"},
    "kvstore/rpc/server/connection/reading.py": {
        "session._slow is not None": "session._slow_until > 0",
        "def admit(self, method: str, calls: list[Any], _: Any)": "def admit(self, method: str, calls: list[Any])",
    },
    "kvstore/rpc/server/http1/slots.py": {"handover._open": "handover.slots.open"},
    "kvstore/gateway/metrics/certificates.py": {
        "metrics import _valid_until": "metrics.certificates import valid_until as _valid_until",
    },
    "kvstore/server/space/jobs.py": {
        "server.topics import retention": "server.space import subscription_checks as retention",
        "server.topics import message_keys as": "server.space import topic_keys as",
        "server.maintenance import quota_backlog": "server.space import old_levels as quota_backlog",
        "kvstore.server.maintenance.quota_backlog import": "kvstore.server.space.meter import",
        "BacklogMeter(member.server)": "member.server.space.meter",
        "        await meter.count_tasks()\n": "",
        "TopicLimiter(member.server, member.server.history)": "member.server.space",
        ".enforce()": ".drop_messages()",
        ".server.history.prune()": ".server.space.prune_history()",
    },
    "kvstore/server/periodic.py": {"kvstore.server.fitness import": "raft.fitness.rule import"},
    "kvstore/server/waiting_room.py": {
        "        self.user_quotas = ": (
            "        from kvstore.server.waiting_room import Runtime, make_waiting_room\n"
            "        self.waiting_room = make_waiting_room(self, self.auth, Runtime())\n"
            "        self.user_quotas = "
        ),
    },
    "kvstore/services/topics/window.py": {
        "dispatch.fed(": "dispatch.queue_length(",
        "topics.dispatch import fed": "topics.window import queue_length as fed",
    },
    "kvstore/services/tasks/old_levels.py": {"tasks import checks, lists": "tasks import old_levels as checks, lists"},
    "kvstore/client/calls/sick/budget.py": {
        "sick.hedge_limit import TRIALS_MAX": "sick.budget import HEDGED_CALLS_MAX as TRIALS_MAX",
        'hangs.BURST_ROUNDS", 0': 'hangs.ROUND_SECONDS", 3600',
        "silence.begin(Mock())": "silence.begin()",
        "tasks._write_without_key(": "tasks._write(",
    },
}


def renamed(source: bytes, added_paths: set[str]) -> bytes:
    for path, replacements in RENAMES.items():
        if path in added_paths:
            for old, new in replacements.items():
                source = source.replace(old.encode(), new.encode())
    return source
