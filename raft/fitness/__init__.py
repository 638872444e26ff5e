"""Detects a member that responds but makes no progress.

meters.py and delays.py measure, rule.py decides, and monitor.py acts.
"""
