"""The *lenient* mode, which workflows without `strict=True` use.

This mode lets new code change the past of a run, and raises a cancellation as an `Exception`. Both need heuristics for
what the author means. Released programs rely on these heuristics, so their bugs are fixed, but none are added.
"""
