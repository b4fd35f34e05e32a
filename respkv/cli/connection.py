"""The flags with which every tool connects to a server, and their combination into one URL."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Final

from cyclopts import Group, Parameter

from respkv import suggestions
from respkv.admin.client import uses_tls
from respkv.admin.tls import FLAGS, VARIABLE_PREFIX, TlsOptionError, TlsOptions, move_to_environment
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE, with_password
from respkv.cli.output import resolve_path_argument
from respkv.config import ConfigError

DEFAULT_URL: Final = "redis://127.0.0.1:6379"
URL_FROM_ENVIRONMENT: Final = Parameter(env_var=suggestions.URL_VARIABLE, show_env_var=False)
Url = Annotated[
    str,
    URL_FROM_ENVIRONMENT,
    Parameter(
        help=f"Any node of the cluster: redis[s]://[user@]host:port. The password can be given in {AUTH_VARIABLE}."
    ),
]
TLS_HELP: Final = {
    "cert": "Client certificate (PEM). Also RESPKVCLI_CERT.",
    "key": "Its private key (PEM). Also RESPKVCLI_KEY; a passphrase goes in RESPKVCLI_KEY_PASS.",
    "cacert": "File or directory of CAs to trust instead of the system's. Also RESPKVCLI_CACERT.",
    "sni": "Name to expect in the servers' certificates instead of their hosts. Also RESPKVCLI_SNI.",
}
_SOURCE_PREFIX: Final = f"{VARIABLE_PREFIX}SOURCE_"


@Parameter(name="*", group=Group("TLS options, for rediss://", sort_key=2))
@dataclass(frozen=True, kw_only=True)
class TlsFlags:
    """The TLS flags of every command that connects to a server."""

    cert: Annotated[str | None, Parameter(help=TLS_HELP["cert"])] = None
    key: Annotated[str | None, Parameter(help=TLS_HELP["key"])] = None
    cacert: Annotated[str | None, Parameter(help=TLS_HELP["cacert"])] = None
    sni: Annotated[str | None, Parameter(help=TLS_HELP["sni"])] = None

    def options(self) -> TlsOptions:
        """Returns the options from these flags and the environment. Raises ConfigError."""
        return _options(asdict(self), "--", VARIABLE_PREFIX)

    def url(self, url: str) -> str:
        """Returns `url` with the password from the environment and the TLS options. Raises ConfigError."""
        _require_tls(asdict(self), [url], "--url")
        suggestions.use_server(url, asdict(self))
        return _with_tls(with_password(url), self.options(), "--", VARIABLE_PREFIX)

    def export(self) -> None:
        """Passes the flags on to the nodes that this process starts, for `--join`."""
        options = asdict(self.options())
        move_to_environment({name: options[name] for name in FLAGS if options[name]})


@Parameter(name="*", group=Group("TLS options for SOURCE, if they differ (also RESPKVCLI_SOURCE_*)", sort_key=3))
@dataclass(frozen=True, kw_only=True)
class SourceTlsFlags:
    """The TLS flags for the other server of `import` and `compare`."""

    source_cert: Annotated[str | None, Parameter(help="Client certificate. [default: --cert]")] = None
    source_key: Annotated[str | None, Parameter(help="Its private key. [default: --key]")] = None
    source_cacert: Annotated[str | None, Parameter(help="CAs to trust. [default: --cacert]")] = None
    source_sni: Annotated[str | None, Parameter(help="Name to expect. [default: --sni, unless --url has TLS]")] = None

    def urls(self, source: str, url: str, common: TlsFlags) -> tuple[str, str]:
        """Returns the URLs of the source and the target, each with its password and TLS options. Raises ConfigError.

        `source` is empty if the source is a file.
        """
        _require_tls(asdict(self), [source], "SOURCE")
        _require_tls(asdict(common), [source, url], "--url or SOURCE")
        suggestions.use_server(url, asdict(common))
        if source:
            flags = {name.replace("_", "-"): value for name, value in asdict(self).items()}
            suggestions.use_argument("SOURCE", source, flags)
        shared = common.options()
        target = _with_tls(with_password(url), shared, "--", VARIABLE_PREFIX)
        own = _options(asdict(self), "--source-", _SOURCE_PREFIX)
        options = own.with_defaults(replace(shared, sni="") if uses_tls(url) else shared)
        prefixes = ("--", VARIABLE_PREFIX) if own == TlsOptions() else ("--source-", _SOURCE_PREFIX)
        return source and _with_tls(with_password(source, SOURCE_AUTH_VARIABLE), options, *prefixes), target


NO_TLS: Final = TlsFlags()
NO_SOURCE_TLS: Final = SourceTlsFlags()


def _options(flags: dict[str, str | None], flag_prefix: str, variable_prefix: str) -> TlsOptions:
    given = {name.removeprefix("source_"): value for name, value in flags.items() if value is not None}
    for name in given.keys() - {"sni"}:
        given[name] = str(resolve_path_argument(flag_prefix + name, given[name]))
    return TlsOptions(**given).with_defaults(TlsOptions.from_environment(variable_prefix))


def _require_tls(flags: dict[str, str | None], urls: Sequence[str], argument: str) -> None:
    """Refuses TLS flags that would have no effect, before a password is sent unencrypted."""
    given = [name for name, value in flags.items() if value is not None]
    if given and not any(map(uses_tls, urls)):
        raise ConfigError(f"--{given[0].replace('_', '-')}", f"needs TLS; write {argument} as rediss://HOST:PORT")


def _with_tls(url: str, defaults: TlsOptions, flag_prefix: str, variable_prefix: str) -> str:
    """Adds the options that a `rediss://` URL lacks. Raises ConfigError, which names the unusable option."""
    if not uses_tls(url) or defaults == TlsOptions():
        return url
    query = url.partition("?")[2]
    options = TlsOptions.from_query(query).with_defaults(defaults)
    try:
        options.context()
    except TlsOptionError as error:
        raise ConfigError(error.describe_option(flag_prefix, variable_prefix), str(error)) from None
    return f"{url}{'&' if '?' in url else '?'}{options.as_query()}"
