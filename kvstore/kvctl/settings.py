"""The global options, from the command line, the environment or the config file."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, URL_VARIABLE, parse_endpoints
from kvstore.settings.values import Found, Setting, SettingsError, Values, check_known, variables


class WriteOut(StrEnum):
    SIMPLE = "simple"
    JSON = "json"
    TABLE = "table"
    FIELDS = "fields"


ENVIRONMENT_PREFIXES: Final = ("ETCDCTL_", "KVCTL_")  # KVCTL_ overrides ETCDCTL_
_option: Final = partial(Setting, panel="Global options")
OPTIONS: Final = {
    setting.flag: setting
    for setting in (
        _option(
            "endpoints",
            "host:port,...",
            "127.0.0.1:2379",
            "The members to connect to, or a URL as in KVSTORE_URL. Prefix an endpoint with https:// to use TLS.",
        ),
        _option(
            "discovery-srv",
            "domain",
            "",
            "Discover the endpoints from this domain's DNS SRV records instead of using --endpoints.",
        ),
        _option("discovery-srv-name", "text", "", "Use the SRV records of _etcd-client-NAME._tcp."),
        _option("discovery-dns", "host[:port]", "", "The DNS server to query. Default: the system's resolvers."),
        _option("insecure-discovery", "bool", "true", "Accept SRV records for endpoints without TLS."),
        _option("write-out", f"choice:{'|'.join(WriteOut)}", "simple", "Output format."),
        _option("dial-timeout", "duration", "2s", "Timeout for establishing a connection."),
        _option("command-timeout", "duration", "5s", "Timeout for each request."),
        _option("cacert", "path", "", "CA certificates used to verify the servers (PEM)."),
        _option("cert", "path", "", "Client certificate (PEM)."),
        _option("key", "path", "", "Private key of --cert (PEM)."),
        _option("insecure-skip-tls-verify", "bool", "false", "Do not verify the server's certificate. For tests only."),
        _option("user", "name[:password]", "", "The user to authenticate as."),
        _option("password", "text", "", "The user's password. kvctl prompts for it if it is omitted."),
        _option("token-file", "path", "", "File with a token of the OpenID Connect issuer, instead of --user."),
        _option("config", "path", "", "YAML file with these options. Default: ~/.config/kvctl.yaml"),
    )
}


@dataclass(frozen=True, slots=True)
class Settings:
    endpoints: tuple[str, ...]
    dial_timeout: float  # seconds
    command_timeout: float  # seconds
    write_out: WriteOut
    cacert: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    insecure_skip_tls_verify: bool = False
    user: str = ""
    password: str = field(default="", repr=False)
    token_file: Path | None = None

    @property
    def asks_for_tls(self) -> bool:
        return self.cacert is not None or self.cert is not None or self.insecure_skip_tls_verify


def resolve(given: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    """Merge the command-line options (`given`), the environment and the config file. Raises SettingsError."""
    layers = [variables(prefix, environment) for prefix in ENVIRONMENT_PREFIXES]
    layers.append({flag: (text, f"--{flag}") for flag, text in given.items() if text})
    layers.insert(0, _config_file(Values(OPTIONS, _merged(layers)), environment))
    if environment.get(URL_VARIABLE) and not _merged(layers).keys() & {"endpoints", "discovery-srv"}:
        layers.insert(1, {"endpoints": (environment[URL_VARIABLE], URL_VARIABLE)})
    if environment.get(TOKEN_FILE_VARIABLE):
        layers.insert(0, {"token-file": (environment[TOKEN_FILE_VARIABLE], TOKEN_FILE_VARIABLE)})
    values = Values(OPTIONS, _with_url(_with_one_identity(layers)))
    endpoints = _discovered(values) if values.text("discovery-srv") else values.listed("endpoints")
    if not endpoints:
        raise values.error("endpoints", "the list is empty; use host:port,host:port,...")
    cert = _file(values, "cert")
    key = _file(values, "key")
    if (cert is None) != (key is None):
        raise SettingsError("--cert and --key must be given together")
    user = values.text("user")
    password = values.text("password")
    if password and not user:
        raise values.error("password", "also requires --user")
    if not password:  # as in etcdctl, --user may be NAME:PASSWORD unless --password is given
        user, _, password = user.partition(":")
    return Settings(
        endpoints=endpoints,
        dial_timeout=_timeout(values, "dial-timeout"),
        command_timeout=_timeout(values, "command-timeout"),
        write_out=WriteOut(values.text("write-out")),
        cacert=_file(values, "cacert"),
        cert=cert,
        key=key,
        insecure_skip_tls_verify=values.boolean("insecure-skip-tls-verify"),
        user=user,
        password=password,
        token_file=_file(values, "token-file"),
    )


def _merged(layers: list[Found]) -> Found:
    return {flag: found for layer in layers for flag, found in layer.items()}


def _with_one_identity(layers: list[Found]) -> list[Found]:
    """Keep either the user or the token file: the one that the highest layer names."""
    top = next((layer for layer in reversed(layers) if layer.keys() & {"user", "token-file"}), {})
    if top.keys() >= {"user", "token-file"}:
        raise SettingsError(f"{top['user'][1]} and {top['token-file'][1]} cannot be used together")
    dropped = ("user", "password") if "token-file" in top else ("token-file",)
    return [{flag: found for flag, found in layer.items() if flag not in dropped} for layer in layers]


def _with_url(layers: list[Found]) -> Found:
    """Merge the layers. The credentials and files in the endpoints' URL rank just below the layer that has it."""
    merged = _merged(layers)
    if "endpoints" not in merged or "discovery-srv" in merged:
        return merged
    at = max(at for at, layer in enumerate(layers) if "endpoints" in layer)
    (text, origin) = merged["endpoints"]
    try:
        url = parse_endpoints(text, has_tls=bool(merged.keys() & {"cacert", "cert"}))
    except ValueError as error:
        raise SettingsError(f"{origin}: {error}") from None
    below = _merged(layers[:at])
    above = _merged(layers[at:])
    parts = {flag: str(path) for flag, path in url.files.items()}
    if (url.user or url.token_file) and not above.keys() & {"user", "token-file"}:
        below = {flag: found for flag, found in below.items() if flag not in ("user", "password", "token-file")}
        parts |= {"user": url.user, "password": url.password, "token-file": str(url.token_file or "")}
    in_url = {flag: (part, origin) for flag, part in parts.items() if part}
    return below | in_url | above | {"endpoints": (",".join(url.endpoints), origin)}


def _discovered(values: Values) -> tuple[str, ...]:
    from kvstore.discovery import DiscoveryError, find_members

    domain, name, dns = [values.text(flag) for flag in ("discovery-srv", "discovery-srv-name", "discovery-dns")]
    try:
        return tuple(find_members(domain, name=name, dns=dns, insecure=values.boolean("insecure-discovery")))
    except DiscoveryError as error:
        raise values.error("discovery-srv", str(error)) from None


def _timeout(values: Values, flag: str) -> float:
    timeout = values.seconds(flag)
    if not timeout:
        raise values.error(flag, "must be greater than 0")
    return timeout


def _file(values: Values, flag: str) -> Path | None:
    path = values.path(flag)
    try:
        if path is not None:
            path.read_bytes()
    except OSError as error:
        raise values.error(flag, f"{path} cannot be read: {error.strerror}") from None
    return path


def _config_file(values: Values, environment: Mapping[str, str]) -> Found:
    path = values.path("config")
    if path is None:
        path = Path(environment.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "kvctl.yaml")
        if not path.exists():
            return {}
    from kvstore.settings.file import as_text, read_lines

    found = {}
    for key, value in read_lines(path, "--config").items():
        flag = key.replace("_", "-")
        where = f"{key} in {path}"
        check_known(OPTIONS, flag, where)
        found[flag] = (as_text(value, where), where)
    return {flag: value for flag, value in found.items() if value[0]}
