"""Runs the tests of other frameworks against the backends in kvstore/contrib, and against their own backends.

The tests are not part of this project. They are downloaded from PyPI, in pinned releases, into a cache folder.
docs/internals/compatibility-suites.md has the results.
"""
