"""The keys, queue names and task ids that the store reserves for itself. All of them begin with `kvstore/`."""

from typing import Final

# Key prefixes. In the comments below, "+ x" means that x follows the prefix in a key.
TOPIC_KEYS: Final = b"kvstore/topics/"  # + topic: its messages (topics.py)
# + subscription name: the key that holds the subscription's offset. Permissions on this key control access to the
# subscription.
SUBSCRIPTION_KEYS: Final = b"kvstore/subscriptions/"
STREAM_KEYS: Final = b"kvstore/streams/"  # + event stream: the number of the last event that was appended
QUEUE_KEYS: Final = b"kvstore/tasks/"  # + queue: the key whose permissions apply to the queue

# Queue names
SUBSCRIPTION_QUEUE: Final = "kvstore/subscription/"  # + consumer group
MEMBER_QUEUE: Final = "kvstore/member/"  # + member id: jobs that only this member runs
BACKUP_QUEUE: Final = "kvstore/backup"

# Task ids
QUALIFIED_ID: Final = "kvstore/id/"  # for id clashes: + a hash of the queue, "/", the requested id (task_rules.py)

# Request ids
# Marks a worker's request for a lease, which is granted even if the store is full.
WORKER_LEASE: Final = "kvstore/worker"
RECLAIM: Final = "kvstore/reclaim"  # marks a member's deletion of topic keys to free space


def is_internal(key: bytes) -> bool:
    """Whether writing the key publishes a message or moves an offset. Tools that copy keys must skip such a key."""
    return key.startswith((TOPIC_KEYS, SUBSCRIPTION_KEYS))
