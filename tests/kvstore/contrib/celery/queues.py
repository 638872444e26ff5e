"""Reads what Celery's queues hold."""

from tests.support.waiting import WAIT_SECONDS


class Receiver:
    """A consumer on a connection of its own."""

    def __init__(self, app, queue=None, prefetch=10):
        self.connection = app.connection_for_read()
        self._messages = []
        queues = [queue or app.amqp.default_queue]
        self.connection.Consumer(queues, on_message=self._messages.append, prefetch_count=prefetch).consume()

    def next(self):
        self.connection.drain_events(timeout=WAIT_SECONDS)
        return self._messages.pop()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.connection.close()


def states(client):
    return {task.name: task.state for task in client.tasks.find_all()}
