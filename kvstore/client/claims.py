"""The former name of `kvstore.client.lock_queue`."""

from kvstore.client.lock_queue import Claim, Claimant, first, observe, wait_deleted

__all__ = ["Claim", "Claimant", "first", "observe", "wait_deleted"]
