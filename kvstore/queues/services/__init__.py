"""The gRPC services of tasks and of subscriptions."""
