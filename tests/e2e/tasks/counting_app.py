"""Tasks that each write their own key, so that the key's version counts how often their writes committed."""

import os

from kvstore.tasks import App, current

app = App(os.environ.get("KVSTORE_ENDPOINTS", "127.0.0.1:2379"))


@app.task(queue="count", retries=1000, backoff=0.1)
async def count(number: int) -> int:
    current().put(f"count/{number}", f"{current().number} {current().token}")
    return number
