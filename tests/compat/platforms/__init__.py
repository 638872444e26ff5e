"""Checks of other operating systems, as far as they can be made on Linux."""
