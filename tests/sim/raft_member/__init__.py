"""Simulates raft.Member under faults, and checks that every command takes effect exactly once."""
