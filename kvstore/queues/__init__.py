"""The member's side of tasks, workflows and topics. Programs use kvstore.tasks and kvstore.client."""
