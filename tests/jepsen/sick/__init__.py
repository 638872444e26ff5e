"""Holds one fault at one real member, and measures every client meanwhile (docs/internals/sick-members.md)."""
