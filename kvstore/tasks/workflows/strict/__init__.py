"""Workflows with `strict=True`, whose replay must repeat exactly what the run did before. Begin with run.py."""
