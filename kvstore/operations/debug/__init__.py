"""Reads trace files and the data directory of a stopped member, for `kvctl debug`.

This package never writes. Its functions return plain dicts, lists, numbers and strings, which the commands format.
"""
