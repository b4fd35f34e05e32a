"""Turns a tool's `--url` and TLS flags into the server to connect to. Any function may raise ConfigError.

A *complete URL* includes the password and the TLS options. `respkv.cli.connection` declares the flags.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Final

from respkv.admin.client import Address, uses_tls
from respkv.admin.probe import first_answering
from respkv.admin.tls import VARIABLE_PREFIX, TlsOptionError, TlsOptions
from respkv.cli.credentials import with_password
from respkv.cli.output import print_error, resolve_path_argument
from respkv.cli.urls import split_database, split_list
from respkv.config import ConfigError, parsing
from respkv.reporting import suggestions

DEFAULT_URL: Final = "redis://127.0.0.1:6379"
TlsValues = Mapping[str, str | None]
"""The values of TLS flags by name; None if a flag is not given."""


def complete_urls(text: str, flags: TlsValues) -> list[str]:
    """Returns the complete URL of each node in the URL list `text`."""
    given = split_argument(text, "--url")
    require_tls(flags, given, "--url")
    suggestions.use_server(given[0], flags)
    return [with_tls(with_password(url), tls_options(flags), "--", VARIABLE_PREFIX) for url in given]


def select(text: str, urls: Sequence[str], flags: TlsValues) -> str:
    """Returns the first of `urls`, the complete URLs of `text`, whose node answers. Raises ClientError."""
    index = _first_ready(urls, name_of(text, "--url"))
    suggestions.use_server(split_argument(text, "--url")[index], flags)
    return urls[index]


def address_of(url: str, argument: str = "--url") -> Address:
    """Parses a server's URL. An error names the command-line `argument`."""
    argument = name_of(url, argument)
    with parsing(argument):
        address, database = Address.parse(url), split_database(url)[1]
    if database is not None:  # `Address.parse` rejects a database in the path, but not one in the query
        print_error(f"{argument}: db={database} has no effect, because this command is not limited to one database")
    return address


def name_of(text: str, argument: str) -> str:
    """Returns the name by which an error refers to the URL list `text`: `argument`, or the variable that has set it."""
    variable = suggestions.URL_VARIABLE
    return variable if argument == "--url" and text == os.environ.get(variable) else argument


def split_argument(text: str, argument: str) -> list[str]:
    with parsing(name_of(text, argument)):
        return split_list(text)


def _first_ready(urls: Sequence[str], argument: str) -> int:
    """Returns the index of the URL to use. A single node is not probed, since its tool reports any failure."""
    if len(urls) == 1:
        return 0
    with parsing(argument):
        addresses = [Address.parse(split_database(url)[0]) for url in urls]
    index, skipped = first_answering(addresses)
    if skipped:
        print_error(f"using {addresses[index]} instead of {', '.join(skipped)}")
    return index


def tls_options(flags: TlsValues, flag_prefix: str = "--", variable_prefix: str = VARIABLE_PREFIX) -> TlsOptions:
    """Returns the options from `flags` and the environment."""
    given = {name.removeprefix("source_"): value for name, value in flags.items() if value is not None}
    for name in given.keys() - {"sni"}:
        given[name] = str(resolve_path_argument(flag_prefix + name, given[name]))
    return TlsOptions(**given).with_defaults(TlsOptions.from_environment(variable_prefix))


def require_tls(flags: TlsValues, urls: Sequence[str], argument: str) -> None:
    """Refuses TLS flags that would have no effect, before a password is sent unencrypted."""
    given = [name for name, value in flags.items() if value is not None]
    if given and not any(map(uses_tls, urls)):
        raise ConfigError(f"--{given[0].replace('_', '-')}", f"needs TLS; write {argument} as rediss://HOST:PORT")


def with_tls(url: str, defaults: TlsOptions, flag_prefix: str, variable_prefix: str) -> str:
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
