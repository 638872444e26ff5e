"""Deterministic simulations: the tests of raft.testing.sim, and simulations of whole members, gossip and backups."""
