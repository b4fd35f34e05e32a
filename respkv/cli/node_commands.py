"""Declares `respkv health` and `respkv config`, which concern only the node at `--url`."""

from __future__ import annotations

from typing import Annotated

from cyclopts import App, Parameter

from respkv.cli.connection import DEFAULT_URL, NO_TLS, URL_FROM_ENVIRONMENT, NodeUrl, TlsFlags
from respkv.cli.output import print_error

HEALTH = """Checks whether one node can serve clients, as GET /readyz does.

For example:

    until respkv health --url 10.0.0.4:6379; do sleep 1; done

It needs no password. The exit status is 0 if the node is ready, otherwise 1.
"""

GET = """Prints the options of a running node whose names match PATTERN.

For example:

    respkv config get 'tls-*' --url 10.0.0.1:6379
"""

SET = """Changes options of a running node, as CONFIG SET does.

For example:

    respkv config set disk-headroom-bytes 64mb --url 10.0.0.1:6379

The change affects only that node, and lasts until it restarts, unless --rewrite
saves it. A new requirepass, however, is stored for all nodes. The exit status
is 1 if the node refuses to set or to save an option.
"""

config = App(name="config", help="Reads or changes the options of a running node.", version_flags=[])


def health(
    *,
    url: Annotated[str, URL_FROM_ENVIRONMENT, Parameter(help="The node: redis[s]://host:port.")] = DEFAULT_URL,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.admin.probe import readiness_problem
    from respkv.cli.servers import address_of
    from respkv.health import TIMEOUT_S

    if problem := readiness_problem(address_of(tls.single_url(url)), TIMEOUT_S):
        print_error(problem)
        return 1
    print("ok")
    return 0


@config.command(name="get", help=GET)
def _get(
    pattern: Annotated[str, Parameter(name="PATTERN", help="An option's name, or a glob pattern.")],
    /,
    *,
    url: NodeUrl = DEFAULT_URL,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import settings

    return settings.run_get(tls.single_url(url), pattern)


@config.command(name="set", help=SET)
def _set(
    *pairs: Annotated[str, Parameter(name="NAME VALUE", help="One or more options, which are set together.")],
    url: NodeUrl = DEFAULT_URL,
    rewrite: Annotated[bool, Parameter(help="Also save them in the node's configuration file.")] = False,
    tls: TlsFlags = NO_TLS,
) -> int:
    from respkv.cli import settings

    return settings.run_set(tls.single_url(url), pairs, rewrite=rewrite)
