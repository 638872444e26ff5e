"""The mode `strict=True`: a cancellation is asyncio's (run.py), and the past is read-only (replay.py)."""
