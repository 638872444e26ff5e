"""The parts of a connection to the native server: routing, limits and shared state. ../session.py combines them."""
