"""Compares the members' data, and isolates a member whose copy is wrong."""
