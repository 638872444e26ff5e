"""A minimal client of the JSON API, which can read a streamed response line by line."""

import asyncio
import json
from typing import Any

SECONDS = 20.0


async def begin(port: int, path: str, body: bytes, **headers: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    head = [
        f"POST {path} HTTP/1.1",
        "host: a",
        *[f"{name.replace('_', '-')}: {text}" for name, text in headers.items()],
    ]
    if "transfer_encoding" not in headers:
        head.append(f"content-length: {len(body)}")
    writer.write("\r\n".join(head).encode() + b"\r\n\r\n" + body)
    return reader, writer


async def finish(reader: asyncio.StreamReader) -> tuple[int, Any]:
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    length = int(head.partition("content-length: ")[2].partition("\r\n")[0])
    return int(head.split()[1]), json.loads(await reader.readexactly(length))


async def line(reader: asyncio.StreamReader) -> Any:
    """Read the next JSON line of a streamed response, in which each line is one HTTP chunk."""
    size = int(await reader.readline(), 16)
    content = await reader.readexactly(size + 2)
    assert content.endswith(b"\n\r\n")
    return json.loads(content)


async def post(port: int, path: str, body: bytes, **headers: str) -> tuple[int, Any]:
    reader, writer = await begin(port, path, body, **headers)
    try:
        async with asyncio.timeout(SECONDS):
            return await finish(reader)
    finally:
        writer.close()
