"""Durable workflows beside DBOS: the rows `workflows-*`."""
