"""Jepsen-style fault injection with real members. See README.md in this folder."""
