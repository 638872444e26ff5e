"""A property test: at every feature level, this build and the previous release compute the same state from a log.

recording.py   a pytest plugin that records each log that tests apply
logs.json.xz   the recorded logs that have revealed a moved comparison of levels; search.py adds to them
replay.py      applies logs with the build on its PYTHONPATH, and prints hashes of the rows and the responses
comparison.py  sets the level of a log, and compares the hashes of two builds
mutants.py     moves comparisons of levels
search.py      the command `python -m tests.sim.properties.levels`, which reports the moves that no test reveals
"""
