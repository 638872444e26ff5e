"""The parts of an ordered subscription (kvstore/client/subscription.py)."""
