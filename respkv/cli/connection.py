"""The flags with which every tool connects to a server, and their combination into a complete URL."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Final

from cyclopts import Group, Parameter

from respkv import suggestions
from respkv.admin.client import Address, uses_tls
from respkv.admin.probe import first_answering
from respkv.admin.sentinels import SENTINEL_AUTH_VARIABLE, SentinelOptions
from respkv.admin.tls import FLAGS, VARIABLE_PREFIX, TlsOptionError, TlsOptions, move_to_environment
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE, with_password
from respkv.cli.output import print_error, resolve_path_argument
from respkv.cli.urls import split_database, split_list
from respkv.config import ConfigError, parsing
from respkv.config.secret_file import password_from_environment

DEFAULT_URL: Final = "redis://127.0.0.1:6379"
URL_FROM_ENVIRONMENT: Final = Parameter(env_var=suggestions.URL_VARIABLE, show_env_var=False)
LIST_HELP: Final = "Of a comma-separated list, the first node that is ready is used."
Url = Annotated[
    str,
    URL_FROM_ENVIRONMENT,
    Parameter(
        help=f"Any node of the cluster: redis[s]://[user@]host:port. {LIST_HELP} "
        f"The password can be given in {AUTH_VARIABLE}."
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

    def url(self, text: str) -> str:
        """Returns the URL of the first node in `text` that answers, with its password and TLS options.

        Raises ConfigError and ClientError.
        """
        return self.select(text, self.urls(text))

    def select(self, text: str, urls: Sequence[str]) -> str:
        """Works like `url`, given the complete `urls` of the nodes in `text`."""
        index = _select(urls, _name_of(text, "--url"))
        suggestions.use_server(_split(text, "--url")[index], asdict(self))
        return urls[index]

    def urls(self, text: str) -> list[str]:
        """Returns the URLs of all nodes in `text`, for a service that selects one itself. Raises ConfigError."""
        given = _split(text, "--url")
        _require_tls(asdict(self), given, "--url")
        suggestions.use_server(given[0], asdict(self))
        return [_with_tls(with_password(url), self.options(), "--", VARIABLE_PREFIX) for url in given]

    def single_url(self, text: str) -> str:
        """Works like `url` for a command that concerns one particular node, and so must not fall back to another."""
        if len(_split(text, "--url")) > 1:
            raise ConfigError(
                _name_of(text, "--url"), "lists several nodes, but this command concerns one; name it with --url"
            )
        return self.url(text)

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
        """Returns the URL lists of the source and the target, with their passwords and TLS options.

        `source` is empty if the source is a file. Raises ConfigError.
        """
        sources, targets = _split(source, "SOURCE") if source else [], _split(url, "--url")
        _require_tls(asdict(self), sources, "SOURCE")
        _require_tls(asdict(common), [*sources, *targets], "--url or SOURCE")
        shared = common.options()
        target = ",".join(_with_tls(with_password(each), shared, "--", VARIABLE_PREFIX) for each in targets)
        suggestions.use_server(targets[0], asdict(common))
        own = _options(asdict(self), "--source-", _SOURCE_PREFIX)
        if not source:
            return "", target
        options = own.with_defaults(replace(shared, sni="") if uses_tls(target) else shared)
        prefixes = ("--", VARIABLE_PREFIX) if own == TlsOptions() else ("--source-", _SOURCE_PREFIX)
        urls = [_with_tls(with_password(each, SOURCE_AUTH_VARIABLE), options, *prefixes) for each in sources]
        flags = {name.replace("_", "-"): value for name, value in asdict(self).items()}
        suggestions.use_argument("SOURCE", sources[0], flags)
        return ",".join(urls), target


@Parameter(
    name="*", group=Group(f"Sentinel options; the password can be given in {SENTINEL_AUTH_VARIABLE}", sort_key=4)
)
@dataclass(frozen=True, kw_only=True)
class SentinelFlags:
    """The flags of the commands whose URLs may name Sentinels."""

    sentinel_master: Annotated[str | None, Parameter(help="The master's name, if they monitor several.")] = None
    sentinel_user: Annotated[str | None, Parameter(help="The user at the Sentinels.")] = None

    def options(self) -> SentinelOptions:
        """Raises ConfigError."""
        password = password_from_environment(SENTINEL_AUTH_VARIABLE)
        return SentinelOptions(self.sentinel_master or "", self.sentinel_user or "", password)


NO_TLS: Final = TlsFlags()
NO_SENTINEL: Final = SentinelFlags()
NO_SOURCE_TLS: Final = SourceTlsFlags()


def _name_of(text: str, argument: str) -> str:
    """Returns the name by which an error refers to the URL list `text`: `argument`, or the variable that has set it."""
    variable = suggestions.URL_VARIABLE
    return variable if argument == "--url" and text == os.environ.get(variable) else argument


def _split(text: str, argument: str) -> list[str]:
    with parsing(_name_of(text, argument)):
        return split_list(text)


def _select(urls: Sequence[str], argument: str) -> int:
    """Returns the index of the URL to use. A single node is not probed, since its tool reports any failure."""
    if len(urls) == 1:
        return 0
    with parsing(argument):
        addresses = [Address.parse(split_database(url)[0]) for url in urls]
    index, skipped = first_answering(addresses)
    if skipped:
        print_error(f"using {addresses[index]} instead of {', '.join(skipped)}")
    return index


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
