"""The flags with which every tool connects to a server. `respkv.cli.servers` combines them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Final

from cyclopts import Group, Parameter

from respkv.admin.client import uses_tls
from respkv.admin.sentinels import SENTINEL_AUTH_VARIABLE, SentinelOptions
from respkv.admin.tls import FLAGS, VARIABLE_PREFIX, TlsOptions, move_to_environment
from respkv.cli import servers
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE, with_password
from respkv.config import ConfigError
from respkv.config.secret_file import password_from_environment
from respkv.reporting import suggestions

DEFAULT_URL: Final = servers.DEFAULT_URL
URL_FROM_ENVIRONMENT: Final = Parameter(env_var=suggestions.URL_VARIABLE, show_env_var=False)
LIST_HELP: Final = "Of a comma-separated list, the first node that is ready is used."
URL_HELP: Final = (
    f"Any node of the cluster: redis[s]://[user@]host:port. {LIST_HELP} The password can be given in {AUTH_VARIABLE}."
)
Url = Annotated[str, URL_FROM_ENVIRONMENT, Parameter(help=URL_HELP)]
NodeUrl = Annotated[
    str,
    URL_FROM_ENVIRONMENT,
    Parameter(help=f"The node: redis[s]://[user@]host:port. The password can be given in {AUTH_VARIABLE}."),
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
        return servers.tls_options(asdict(self))

    def url(self, text: str) -> str:
        """Returns the URL of the first node in `text` that answers, with its password and TLS options.

        Raises ConfigError and ClientError.
        """
        return self.select(text, self.urls(text))

    def select(self, text: str, urls: Sequence[str]) -> str:
        """Works like `url`, given the complete `urls` of the nodes in `text`."""
        return servers.select(text, urls, asdict(self))

    def urls(self, text: str) -> list[str]:
        """Returns the URLs of all nodes in `text`, for a service that selects one itself. Raises ConfigError."""
        return servers.complete_urls(text, asdict(self))

    def single_url(self, text: str) -> str:
        """Works like `url` for a command that concerns one particular node, and so must not fall back to another."""
        if len(servers.split_argument(text, "--url")) > 1:
            raise ConfigError(
                servers.name_of(text, "--url"), "lists several nodes, but this command concerns one; name it with --url"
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
        sources = servers.split_argument(source, "SOURCE") if source else []
        targets = servers.split_argument(url, "--url")
        servers.require_tls(asdict(self), sources, "SOURCE")
        servers.require_tls(asdict(common), [*sources, *targets], "--url or SOURCE")
        shared = common.options()
        target = ",".join(servers.with_tls(with_password(each), shared, "--", VARIABLE_PREFIX) for each in targets)
        suggestions.use_server(targets[0], asdict(common))
        own = servers.tls_options(asdict(self), "--source-", _SOURCE_PREFIX)
        if not source:
            return "", target
        options = own.with_defaults(replace(shared, sni="") if uses_tls(target) else shared)
        prefixes = ("--", VARIABLE_PREFIX) if own == TlsOptions() else ("--source-", _SOURCE_PREFIX)
        urls = [servers.with_tls(with_password(each, SOURCE_AUTH_VARIABLE), options, *prefixes) for each in sources]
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
