"""Checks that the tour, the examples and the manual's snippets cause no warning in any of their processes."""
