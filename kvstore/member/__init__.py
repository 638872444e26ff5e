"""One member: this package creates, connects, starts and stops everything in store/, queues/ and operations/."""
