"""A real S3 server on a loopback port, which checks signatures: rclone's."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_ports


def can_serve_s3() -> bool:
    return shutil.which("rclone") is not None and "--auth-key" in subprocess.getoutput("rclone serve s3 --help")


@contextmanager
def s3_server(folder: Path) -> Iterator[dict[str, str]]:
    """Serve each subfolder as a bucket. Yields the environment variables that a client needs."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = ["rclone", "serve", "s3", f"--addr={address}", "--auth-key=ann,cat", str(folder)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert server.stderr is not None
            assert any(address in line for line in server.stderr)
            threading.Thread(target=server.stderr.read, daemon=True).start()  # a full pipe would block the server
            yield {
                "AWS_ENDPOINT": f"http://{address}",
                "AWS_ALLOW_HTTP": "true",
                "AWS_ACCESS_KEY_ID": "ann",
                "AWS_SECRET_ACCESS_KEY": "cat",
            }
        finally:
            server.kill()
