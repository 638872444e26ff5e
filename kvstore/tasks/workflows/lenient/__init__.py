"""What only workflows without `strict=True` need.

This mode lets new code change the past of a run, and raises a cancellation as an `Exception`. Both need guesses about
what the author means. Released programs rely on these guesses, so wrong results are corrected, and nothing is added.
"""
