"""A library for files of bbolt, the database of etcd's snapshots. It knows nothing of etcd.

format.py   what is in a file
writer.py   writes a file from sorted rows, in little memory
reader.py   reads the rows of a file, which may be corrupt or malicious
"""
