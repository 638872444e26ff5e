"""Words a refusal for lack of space: who has taken the space, and which command sets a limit for it.

A name appears only if the refused user may use that queue, topic or subscription. The member's log has all names.
"""

from typing import Final, NamedTuple

from kvstore.auth.table import AuthTable
from kvstore.common.reserved import SUBSCRIPTION_KEYS, TOPIC_KEYS, permission_key
from kvstore.errors import NO_ROOM, NO_SPACE, Code, KvError, quota_exceeded, rate_limited
from kvstore.queues.space.demand import Demand
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.store.state.prefix_quotas import RETRY_MS

_HIDDEN: Final = "another user's queue, topic or subscription has taken the space; the member's log names it"


class Cause(NamedTuple):
    text: str
    key: bytes | None = None  # the key whose permissions decide who may see the text
    is_above_quota: bool = False  # the queue has a quota of its own, and stores more than that
    is_unread: bool = False  # the store has room, but a topic has too many unread messages


NO_LARGE_TENANT: Final = Cause(
    "the store is nearly full of keys, small queues and topics; delete some, limit them with `kvctl quota set`, "
    "or raise quota-backend-bytes"
)


def large_queue(queue: str, *, is_above_quota: bool = False) -> Cause:
    key = permission_key(queue)
    command = f"kvctl quota set --prefix {_shown(key)} --max-bytes SIZE"
    if is_subscription(queue):
        name = _shown(key.removeprefix(SUBSCRIPTION_KEYS))
        text = f'the subscription "{name}" has too much of it; discard its dead letters, and limit it with `{command}`'
    else:
        command += " --max-finished-bytes SIZE"
        text = (
            f'the queue "{queue}" has too much of it; run its tasks, or make room with `kvctl task delete --queue '
            f"{queue}` (cancel waiting tasks first), and limit it with `{command}`"
        )
    return Cause(f"the store is nearly full, and {text}", key, is_above_quota)


def large_topic(prefix: bytes) -> Cause:
    topic = _topic_name(prefix)
    return Cause(
        f'the store is nearly full, and the topic "{topic}" keeps too many keys; delete some, or limit it with '
        f"`kvctl quota set --prefix {_shown(prefix)} --max-bytes SIZE`",  # a topic's limit would delete the keys
        prefix,
    )


def unread_messages(prefix: bytes, subscription: str) -> Cause:
    topic = _topic_name(prefix)
    return Cause(
        f'the subscription "{subscription}" has too many unread messages of the topic "{topic}"; start its consumers, '
        "delete it, or raise the limit with `kvctl history retention --unread-size SIZE`",
        SUBSCRIPTION_KEYS + subscription.encode(),
        is_unread=True,
    )


def error_for(cause: Cause, demand: Demand, auth: AuthTable, user: str) -> KvError:
    """Return an error after which the senders of every release do the right thing."""
    is_hidden = cause.key is not None and not auth.readable(user, cause.key, cause.key + b"\0", or_writable=True)
    text = _HIDDEN if is_hidden else cause.text
    # After another error for a full topic, a consumer could report failures and dead-letter all its messages.
    if demand.is_report or (cause.is_unread and demand.subscription):
        return rate_limited(text, RETRY_MS)  # the sender waits, and keeps the outcome that it wants to report
    if not demand.is_new_work:
        return NO_SPACE  # no quota refuses work that is under way, and its sender waits only after this error
    return quota_exceeded(text) if cause.is_above_quota else KvError(Code.RESOURCE_EXHAUSTED, NO_ROOM + text)


def _topic_name(prefix: bytes) -> str:
    return _shown(prefix.removeprefix(TOPIC_KEYS).removesuffix(b"/"))


def _shown(key: bytes) -> str:
    return key.decode(errors="backslashreplace")
