"""How a run without `strict=True` is cancelled. Start at phases.py."""
