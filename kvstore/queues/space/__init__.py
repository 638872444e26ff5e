"""Measures the space that queues and topics take, refuses their producers, and finds what may be deleted."""
