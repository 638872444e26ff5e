"""The wiring of one member process: startup and shutdown, TLS, logging and tracing."""
