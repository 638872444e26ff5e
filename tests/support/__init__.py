"""Helpers that tests share: clusters of real processes, polling, certificates, a browser."""
