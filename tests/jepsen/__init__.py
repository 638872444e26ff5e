"""Jepsen-style fault injection with real members. See docs/internals/fault-injection.md."""
