"""Creates obstore clients from the needs of a request and from the environment variables AWS_*."""

import os
import re
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from obstore.store import ObjectStore, RetryConfig

_DOWNLOAD_SECONDS: Final = 3600.0  # total time limit for one download request, even if data keeps arriving
# Such as "s3://bucket" or "https://bucket.s3.amazonaws.com".
_S3_URL: Final = re.compile(r"(?i)s3a?://|https://[^/]*\.(amazonaws|r2\.cloudflarestorage)\.com")
# Once a program passes any client option, obstore ignores the environment variables for all of these options. So
# `_options_of_environment` reads the variables and passes them explicitly.
_CLIENT_OPTIONS: Final = """
    allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_keep_alive_interval
    http2_keep_alive_timeout http2_keep_alive_while_idle http2_max_frame_size http2_only pool_idle_timeout
    pool_max_idle_per_host proxy_ca_certificate proxy_excludes proxy_url randomize_addresses read_timeout timeout
    user_agent
""".split()  # noqa: SIM905


class ClientSettings(NamedTuple):
    """What obstore can set only for a whole client, and not for one request."""

    timeout: timedelta
    retries: int = 0
    is_download: bool = False  # if so, the timeout applies to each read instead of the whole request
    sends_checksums: bool = False
    # Object Lock needs this header in PutObject. S3 refuses it in a request that has no checksum.
    sends_algorithm_header: bool = False


def new_client(url: str, settings: ClientSettings) -> ObjectStore:
    """Create a client. Raises ValueError if an environment variable is invalid."""
    from obstore.store import from_url

    _check_environment()
    options: Any = _http_options(settings) | _options_of_environment()
    retry: RetryConfig = {"max_retries": settings.retries, "retry_timeout": 2 * settings.timeout}
    store_options = _s3_options(settings) if _S3_URL.match(url) else {}
    client: ObjectStore = from_url(url, client_options=options, retry_config=retry, **store_options)
    return client


def _http_options(settings: ClientSettings) -> dict[str, Any]:
    headers = {"x-amz-sdk-checksum-algorithm": "SHA256"} if settings.sends_algorithm_header else {}
    options = {"timeout": settings.timeout, "connect_timeout": settings.timeout, "default_headers": headers}
    if settings.is_download:
        options["timeout"] = timedelta(seconds=_DOWNLOAD_SECONDS)
        options["read_timeout"] = settings.timeout
    return options


def _s3_options(settings: ClientSettings) -> dict[str, Any]:
    # Not every store supports bulk deletion, and files are deleted one by one anyway.
    options: dict[str, Any] = {"disable_bulk_delete": True}
    if payer := os.environ.get("AWS_REQUESTER_PAYS"):  # obstore documents this variable, but does not read it
        options["request_payer"] = payer
    if settings.sends_checksums:
        options["checksum_algorithm"] = "SHA256"
    return options


def _check_environment() -> None:
    """Raise ValueError for mistakes in the environment variables that would make obstore panic."""
    for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        if name in os.environ and not re.fullmatch(r"https?://\S+", os.environ[name]):
            raise ValueError(f"{name} must be a URL such as https://s3.example.com")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"):
        if re.search(r"[\r\n]", os.environ.get(name, "")):
            raise ValueError(f"{name} contains a line break")


def _options_of_environment() -> dict[str, str]:
    """Return the HTTP client's options from the variables AWS_*. Raises ValueError."""
    options = {}
    for name in _CLIENT_OPTIONS:
        value = os.environ.get(f"AWS_{name.upper()}")
        if value:
            options[name] = value

    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        try:
            options["root_certificate"] = Path(bundle).read_text(errors="replace")
        except OSError as error:
            raise ValueError(f"AWS_CA_BUNDLE: {bundle}: {error.strerror}") from None
    return options
