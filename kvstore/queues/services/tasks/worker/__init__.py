"""Serves the stream of one worker. workers.py keeps track of all streams."""
