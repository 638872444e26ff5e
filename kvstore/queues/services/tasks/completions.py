"""Builds the response of CompleteMany, whose attempts go through the log as separate requests."""

from collections.abc import Callable
from typing import Final, final

from kvstore.common.idempotency import KEY_OUT_OF_TIME, KEY_REUSED
from kvstore.errors import AUTH_OLD_REVISION, TIMEOUT, Code, KvError
from kvstore.pb.tasks_pb2 import TaskCompletion
from kvstore.queues.state.tasks.commands.attempts import COMPLETED
from kvstore.store.state.applier import AppliedResult, Result
from kvstore.store.state.mvcc.encoding import field

_ATTEMPT_TAG: Final = b"\x12"  # the protobuf tag of TaskCompleteManyResponse.attempts
_RESPONSE_TAG: Final = b"\x0a"  # the protobuf tag of TaskCompletion.response


def _encode_attempt(response: bytes) -> bytes:
    """Return an encoded item of TaskCompleteManyResponse.attempts."""
    return field(_ATTEMPT_TAG, field(_RESPONSE_TAG, response))


_COMPLETED: Final = _encode_attempt(COMPLETED)


@final
class Completions:
    """Calls `done` when each of `count` attempts has its result.

    A call with an idempotency key fails as a whole if the key is refused or an attempt meets an outage. The client then
    repeats the whole call, whereas a single attempt would need a new key.
    """

    def __init__(self, count: int, done: Callable[[Result], None], *, has_key: bool) -> None:
        self._attempts = [_COMPLETED] * count  # the usual result; `answer` replaces those that differ
        self._pending = count
        self._overtaken = 0  # how many attempts a change of users or roles has made fail
        self._revision = 0
        self._done = done
        self._has_key = has_key
        self._call_error: KvError | None = None

    def answer(self, position: int, result: Result) -> None:
        if isinstance(result, KvError):
            refusal = TaskCompletion(code=result.code, error=result.message)
            self._attempts[position] = field(_ATTEMPT_TAG, refusal.SerializeToString())
            if self._has_key:
                self._note_call_error(result)
            if result == AUTH_OLD_REVISION:
                self._overtaken += 1
        else:
            self._revision = max(self._revision, result.revision)
            if result.body != COMPLETED:
                self._attempts[position] = _encode_attempt(result.body)

        self._pending -= 1
        if self._overtaken == len(self._attempts):
            self._done(AUTH_OLD_REVISION)  # nothing was applied, so the member can repeat the whole call
        elif not self._pending:
            self._done(self._call_error or AppliedResult(self._revision, b"".join(self._attempts)))

    def _note_call_error(self, error: KvError) -> None:
        if error.code is Code.UNAVAILABLE:
            self._call_error = TIMEOUT  # the error itself may claim that nothing was applied
        elif self._call_error is None and error in (KEY_OUT_OF_TIME, KEY_REUSED):
            self._call_error = error
