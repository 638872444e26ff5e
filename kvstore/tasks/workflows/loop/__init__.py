"""The deterministic event loop on which a workflow's function and its asyncio tasks run."""
