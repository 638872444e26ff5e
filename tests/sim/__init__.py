"""Deterministic simulations of Raft's core, whole members, gossip and backups, and property tests in virtual time."""
