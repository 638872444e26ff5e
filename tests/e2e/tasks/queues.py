"""Tells whether workers and consumers have finished their work."""


async def is_drained(client):
    return not any(one.waiting + one.delayed + one.running + one.dead for one in await client.tasks.queues())
