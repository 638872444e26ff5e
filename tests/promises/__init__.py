"""Runs a release's examples, manual and tests of public interfaces against a later package: `make promises`."""
