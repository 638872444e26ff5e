"""The History service: past changes and states, and following new changes."""
