"""Makes a prefix equal to a source, for `kvctl diff`, `apply`, `import` and `history restore`.

`edits` compares keys, `plans` collects the edits of a prefix, `review` shows them and asks, and `commits` writes them.
"""
