"""Known bugs that are injected into the server, and that the harness must detect: `python -m tests.jepsen.mutants`."""
