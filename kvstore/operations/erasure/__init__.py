"""Erases values from the history, and from every file of every member."""
