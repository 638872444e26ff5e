"""A Flask application whose rate limit is shared by all its processes. Start it with `flask --app search run`."""

import os

from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address

import kvstore.contrib.limits  # noqa: F401 -- registers the scheme kvstore://

URL = os.environ.get("KVSTORE_URL", "kvstore://127.0.0.1:2379")


def create_app(storage_uri: str = URL) -> Flask:
    app = Flask(__name__)
    limiter = Limiter(
        get_remote_address,
        app=app,
        storage_uri=storage_uri,
        storage_options={"key_prefix": "shop/limits/"},
        strategy="sliding-window-counter",
        headers_enabled=True,
    )

    @app.get("/search")
    @limiter.limit("3/minute")
    def search() -> dict[str, list[str]]:
        return {"results": []}

    return app
