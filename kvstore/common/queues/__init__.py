"""The rules of tasks and topics on which clients, workers and members must agree."""
