"""Data directories and shipped logs that earlier releases have written, and the tests that open them.

NAME.tar.xz  a sample: the files of its members, and `acknowledged.json`, which lists what they acknowledged
archives.py  packs and unpacks the samples
load.py      the writes in every sample, which a release makes with its own client
record.py    the command `python -m tests.e2e.upgrades.samples.record [NAME...]`, which writes the samples
checks.py    compares what a cluster of this build serves with what was acknowledged

The members were killed, so their stores lack the end of their logs. Only such a sample shows whether an old entry is
replayed by the rules of its time.
"""
