"""A property test: at every feature level, this build and the previous release compute the same state from a log.

recording.py   a pytest plugin that saves each log that the tests of state apply, whether random or written by hand
replay.py      applies such logs at one level, with the build on its PYTHONPATH, and prints hashes of the rows
comparison.py  records the logs, and compares the hashes of two builds
__main__.py    changes comparisons of levels at random, and reports which changes the logs reveal
"""
