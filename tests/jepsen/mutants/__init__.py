"""Known bugs that are injected into the server, and that the harness must detect: `make jepsen WHAT=mutants`."""
