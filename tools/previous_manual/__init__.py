"""Runs the blocks of the previous release's manual on today's code. tests/README.md explains how."""
