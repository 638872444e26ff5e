"""Benchmarks of durable workflows: beside DBOS, Absurd and Temporal, with many sleeping runs, and of the replay."""
