"""Coverage-guided fuzzing of our parsers, in process. See tests/kvstore/fuzz/README.md.

__main__.py   runs the targets one after the other, and prints the table
worker.py     runs one target under atheris, or replays its corpus, within the limits on time and memory
support.py    what several targets need
targets/      a module for each parser
"""
