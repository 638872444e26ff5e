"""The global options, from the command line, the environment or the config file.

Each source is a layer, which maps flags to their text and its origin. From the lowest precedence to the highest:

    the client's variable for a token file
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

from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, URL_VARIABLE, parse_endpoints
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

    @property
    def asks_for_tls(self) -> bool:
        return self.cacert is not None or self.cert is not None or self.insecure_skip_tls_verify


def resolve(flags: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    """Merge the command-line options (`flags`), the environment and the config file. Raises SettingsError."""
    layers = _with_one_identity(_layers(flags, environment))
    values = Values(OPTIONS, _merge_with_url(layers))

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
    )


def _layers(flags: Mapping[str, str], environment: Mapping[str, str]) -> list[RawValues]:
    """Return the options of each source. A later layer overrides an earlier one."""
    explicit_layers = [variables(prefix, environment) for prefix in ENVIRONMENT_PREFIXES]
    explicit_layers.append({flag: RawValue(text, f"--{flag}") for flag, text in flags.items() if text})
    file_layer = _read_config_file(Values(OPTIONS, _merged(explicit_layers)), environment)

    layers = []
    if token_file := environment.get(TOKEN_FILE_VARIABLE):
        layers.append({"token-file": RawValue(token_file, TOKEN_FILE_VARIABLE)})
    layers.append(file_layer)
    url = environment.get(URL_VARIABLE)
    if url and not _has_any(file_layer | _merged(explicit_layers), "endpoints", "discovery-srv"):
        layers.append({"endpoints": RawValue(url, URL_VARIABLE)})
    return layers + explicit_layers


def _merged(layers: list[RawValues]) -> RawValues:
    return {flag: value for layer in layers for flag, value in layer.items()}


def _has_any(layer: RawValues, *flags: str) -> bool:
    return any(flag in layer for flag in flags)


def _without(layer: RawValues, *flags: str) -> RawValues:
    return {flag: value for flag, value in layer.items() if flag not in flags}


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


def _merge_with_url(layers: list[RawValues]) -> RawValues:
    """Merge the layers, and expand a URL in --endpoints, which may also name credentials and TLS files.

    The options in the URL override those of lower layers, but not those of the URL's own layer or of higher ones.
    """
    merged = _merged(layers)
    if "endpoints" not in merged or "discovery-srv" in merged:
        return merged

    text, origin = merged["endpoints"]
    try:
        url = parse_endpoints(text, has_tls=_has_any(merged, "cacert", "cert"))
    except ValueError as error:
        raise SettingsError(f"{origin}: {error}") from None

    url_layer_index = max(index for index, layer in enumerate(layers) if "endpoints" in layer)
    weaker = _merged(layers[:url_layer_index])
    stronger = _merged(layers[url_layer_index:])
    url_texts = {flag: str(path) for flag, path in url.files.items()}
    url_has_identity = url.user or url.token_file
    if url_has_identity and not _has_any(stronger, "user", "token-file"):
        weaker = _without(weaker, "user", "password", "token-file")
        url_texts |= {"user": url.user, "password": url.password, "token-file": str(url.token_file or "")}

    url_options = {flag: RawValue(part, origin) for flag, part in url_texts.items() if part}
    return weaker | url_options | stronger | {"endpoints": RawValue(",".join(url.endpoints), origin)}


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
    try:
        if path is not None:
            path.read_bytes()  # fail now, while the error can name the option
    except OSError as error:
        raise values.error(flag, f"{path} cannot be read: {error.strerror}") from None
    return path


def _read_config_file(values: Values, environment: Mapping[str, str]) -> RawValues:
    path = values.path("config")
    if path is None:
        path = Path(environment.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "kvctl.yaml")
        if not path.exists():
            return {}
    from kvstore.settings.file import as_text, read_lines

    options = {}
    for key, value in read_lines(path, "--config").items():
        flag = key.replace("_", "-")
        origin = f"{key} in {path}"
        check_known(OPTIONS, flag, origin)
        options[flag] = RawValue(as_text(value, origin), origin)
    return {flag: value for flag, value in options.items() if value.text}
