"""Known bugs, put back one by one: the simulator must find each (`make mutants`).

A mutant is a TOML file with the scenario, a description of the bug, and edits of files. Each `old` must occur exactly
once, so that a mutant is noticed that no longer fits the code.

docs/internals/scenarios.md explains numbers such as S-16.
"""
