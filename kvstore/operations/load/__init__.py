"""Shows an operator who loads a member: top.py measures that on demand, and request_log.py logs single requests."""
