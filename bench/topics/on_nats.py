"""NATS JetStream, for `bench.topics`: streams with three copies, and durable consumers."""

import asyncio
import os

import nats
from load import AT_ONCE, Note, Race
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig, StreamConfig
from nats.js.errors import APIError

# NATS acknowledges an append before it marks the subject as free, so it may refuse the next one. A conflict is 10071.
SUBJECT_IN_PROCESS = 10164


async def _connect() -> JetStreamContext:
    return (await nats.connect(os.environ["BENCH_TARGET"].split(","))).jetstream(timeout=30)


class JetStream:
    async def connect(self, clients: int) -> None:
        self._clients = [await _connect() for _ in range(clients)]

    async def make(self, topic: str) -> None:
        await self._clients[0].add_stream(StreamConfig(name=topic, subjects=[topic, f"{topic}.*"], num_replicas=3))
        await asyncio.sleep(1)  # until the other servers know where to send its messages

    async def publish(self, client: int, topic: str, value: bytes) -> None:
        await self._clients[client].publish(topic, value)

    async def append(self, client: int, stream: str, event: bytes, expected: int) -> int:
        headers = {"Nats-Expected-Last-Subject-Sequence": str(expected)}
        while True:
            try:
                return int((await self._clients[client].publish(stream, event, headers=headers)).seq)
            except APIError as error:
                if error.err_code != SUBJECT_IN_PROCESS:
                    raise

    async def follow(self, client: int, topic: str, note: Note) -> None:
        async def handle(message: Msg) -> None:
            note(message.data)
            if not reader.pending_msgs:  # one acknowledgement for all messages that arrived together
                await message.ack()

        options = ConsumerConfig(ack_policy=AckPolicy.ALL, max_ack_pending=-1)
        reader = await self._clients[client].subscribe(topic, durable=topic, cb=handle, manual_ack=True, config=options)

    async def share(self, readers: int, topic: str, note: Note) -> None:
        async def handle(message: Msg) -> None:
            note(message.data)
            await message.ack()

        for _ in range(readers):
            options = ConsumerConfig(ack_policy=AckPolicy.EXPLICIT, max_ack_pending=AT_ONCE)
            await (await _connect()).subscribe(topic, queue=topic, cb=handle, manual_ack=True, config=options)


if __name__ == "__main__":
    asyncio.run(Race(JetStream()).run())
