"""Dry runs: replays without any effect, which show whether changed code still fits a journal."""
