"""How applier.py applies one log entry: the general path, and its shortcuts."""
