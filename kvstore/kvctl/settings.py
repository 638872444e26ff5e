"""The global options, from the command line, the environment or the config file.

Each source is a layer, which maps flags to their text and its origin. From the lowest precedence to the highest:

    KVSTORE_TOKEN_FILE
    the config file
    KVSTORE_URL, only if no other layer says where the members are
    the ETCDCTL_ variables
    the KVCTL_ variables
    the command line
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, URL_VARIABLE, ClientUrl, parse_endpoints
from kvstore.common.paths import exists
from kvstore.common.redaction import shown_path
from kvstore.settings.values import RawValue, RawValues, Setting, SettingsError, Values, check_known, variables


class WriteOut(StrEnum):
    SIMPLE = "simple"
    JSON = "json"
    TABLE = "table"
    FIELDS = "fields"


ENVIRONMENT_PREFIXES: Final = ("ETCDCTL_", "KVCTL_")  # KVCTL_ overrides ETCDCTL_
_option: Final = partial(Setting, panel="Global options")  # takes the flag, its kind, its default and its help text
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
    has_write_out: bool = False  # whether the user chose the format, in any layer

    @property
    def asks_for_tls(self) -> bool:
        return self.cacert is not None or self.cert is not None or self.insecure_skip_tls_verify


def resolve(flags: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    """Merge the command-line options (`flags`), the environment and the config file. Raises SettingsError."""
    layers = _with_one_identity(_layers(flags, environment))
    options = _merged(_with_url_expanded(layers))
    values = Values(OPTIONS, options)

    endpoints = _discover_endpoints(values) if values.text("discovery-srv") else values.listed("endpoints")
    if not endpoints:
        raise values.error("endpoints", "the list is empty; use host:port,host:port,...")

    cert = _readable_file(values, "cert")
    key = _readable_file(values, "key")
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
        cacert=_readable_file(values, "cacert"),
        cert=cert,
        key=key,
        insecure_skip_tls_verify=values.boolean("insecure-skip-tls-verify"),
        user=user,
        password=password,
        token_file=_readable_file(values, "token-file"),
        has_write_out="write-out" in options,
    )


def _discover_endpoints(values: Values) -> tuple[str, ...]:
    from kvstore.discovery import DiscoveryError, find_members

    domain = values.text("discovery-srv")
    name = values.text("discovery-srv-name")
    dns = values.text("discovery-dns")
    try:
        return tuple(find_members(domain, name=name, dns=dns, insecure=values.boolean("insecure-discovery")))
    except DiscoveryError as error:
        raise values.error("discovery-srv", str(error)) from None


def _timeout(values: Values, flag: str) -> float:
    timeout = values.seconds(flag)
    if not timeout:
        raise values.error(flag, "must be greater than 0")
    return timeout


def _readable_file(values: Values, flag: str) -> Path | None:
    path = values.path(flag)
    if path is None:
        return None
    try:
        path.read_bytes()  # fail now, while the error can name the option
    except OSError as error:
        raise values.error(flag, f"{shown_path(path)} cannot be read: {error.strerror}") from None
    return path


def _layers(flags: Mapping[str, str], environment: Mapping[str, str]) -> list[RawValues]:
    """Return the options of each source, from the lowest precedence to the highest."""
    command_line = {flag: RawValue(text, f"--{flag}") for flag, text in flags.items() if text}
    etcdctl_variables, kvctl_variables = (variables(prefix, environment) for prefix in ENVIRONMENT_PREFIXES)
    explicit = etcdctl_variables | kvctl_variables | command_line

    config_file = _file_layer(Values(OPTIONS, explicit).path("config"), environment)
    token_variable = _variable_layer("token-file", TOKEN_FILE_VARIABLE, environment)
    has_endpoints = _has_any(config_file | explicit, "endpoints", "discovery-srv")
    url_variable = {} if has_endpoints else _variable_layer("endpoints", URL_VARIABLE, environment)
    return [token_variable, config_file, url_variable, etcdctl_variables, kvctl_variables, command_line]


def _variable_layer(flag: str, variable: str, environment: Mapping[str, str]) -> RawValues:
    text = environment.get(variable)
    return {flag: RawValue(text, variable)} if text else {}


def _file_layer(path: Path | None, environment: Mapping[str, str]) -> RawValues:
    """Read the file of --config. Without a `path`, read the default file if it exists."""
    if path is None:
        path = Path(environment.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "kvctl.yaml")
        if not exists(path):
            return {}
    from kvstore.settings.file import as_text, read_mapping  # imported lazily, because YAML is slow to load

    options = {}
    for key, value in read_mapping(path, "--config").items():
        flag = key.replace("_", "-")
        origin = f"{key} in {path}"
        check_known(OPTIONS, flag, origin)
        options[flag] = RawValue(as_text(value, OPTIONS[flag], origin), origin)
    return {flag: value for flag, value in options.items() if value.text}


def _with_one_identity(layers: list[RawValues]) -> list[RawValues]:
    """Return the layers with only one way to authenticate: either a user or a token file.

    The highest layer that sets one of them decides. Raises SettingsError if that layer sets both.
    """
    identities = [layer for layer in layers if _has_any(layer, "user", "token-file")]
    if not identities:
        return layers

    highest = identities[-1]
    if "token-file" not in highest:
        return [_without(layer, "token-file") for layer in layers]
    if "user" in highest:
        raise SettingsError(f"{highest['user'].origin} and {highest['token-file'].origin} cannot be used together")
    return [_without(layer, "user", "password") for layer in layers]


def _with_url_expanded(layers: list[RawValues]) -> list[RawValues]:
    """Split a URL in --endpoints into options, which rank just below the layer that has the URL.

    For example, --endpoints=kvstore://ann:secret@db:2379 overrides the user of the config file, but not --user.
    """
    options = _merged(layers)
    if "endpoints" not in options or "discovery-srv" in options:
        return layers

    text, origin = options["endpoints"]
    try:
        url = parse_endpoints(text, has_tls=_has_any(options, "cacert", "cert"))
    except ValueError as error:
        raise SettingsError(f"{origin}: {error}") from None

    lower, higher = _split_at_endpoints(layers)
    if not _has_any(higher, "user", "token-file"):
        lower = _with_url_identity(lower, url, origin)
    tls_files = {flag: RawValue(str(path), origin) for flag, path in url.files.items()}
    higher["endpoints"] = RawValue(",".join(url.endpoints), origin)
    return [lower, tls_files, higher]


def _split_at_endpoints(layers: list[RawValues]) -> tuple[RawValues, RawValues]:
    """Return the options from below the layer that decides the endpoints, and those from that layer up."""
    position = max(index for index, layer in enumerate(layers) if "endpoints" in layer)
    return _merged(layers[:position]), _merged(layers[position:])


def _with_url_identity(layer: RawValues, url: ClientUrl, origin: str) -> RawValues:
    """Replace the layer's credentials with those of the URL, if the URL has any."""
    if not url.user and not url.token_file:
        return layer
    credentials = {"user": url.user, "password": url.password, "token-file": url.token_file}
    identity = {flag: RawValue(str(value), origin) for flag, value in credentials.items() if value}
    return _without(layer, "user", "password", "token-file") | identity


def _merged(layers: list[RawValues]) -> RawValues:
    return {flag: value for layer in layers for flag, value in layer.items()}


def _has_any(layer: RawValues, *flags: str) -> bool:
    return any(flag in layer for flag in flags)


def _without(layer: RawValues, *flags: str) -> RawValues:
    return {flag: value for flag, value in layer.items() if flag not in flags}
