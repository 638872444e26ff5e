"""Detects a member that responds but makes no progress.

meters.py measures, rule.py decides, and monitor.py acts.
"""
