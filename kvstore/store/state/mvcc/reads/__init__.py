"""Reading ranges of keys at a revision, and measuring what a read costs."""
