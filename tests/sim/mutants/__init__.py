"""Mutants: known bugs that are reintroduced one at a time, and that the simulator must find.

A mutant is a TOML file with a scenario number, a description of the bug, and edits to source files. The `old` text of
each edit must occur exactly once, so a mutant that no longer matches the code is noticed. tests/sim/SCENARIOS.md
explains numbers such as S-16.
"""
