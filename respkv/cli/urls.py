"""Parses the URLs of the command line.

A *URL list* is one or more URLs, separated by commas. A URL may itself have several hosts, which share its scheme,
login, database and query: `rediss://admin@a:6379,b:6379/2`. The login may be repeated before each host. Passwords can
contain commas, so everything else up to a URL's last `@` is its login.
"""

from __future__ import annotations

import re
from typing import Final

from respkv.admin.client import split_url, uses_tls

_NEXT_URL: Final = re.compile(r",\s*(?=[a-zA-Z]+://)")
_FIRST_LOGIN: Final = re.compile(r"(?:[a-zA-Z]+://)?([^@]+@)")
_DATABASE: Final = re.compile(r"[0-9]{1,9}")


def split_list(text: str) -> list[str]:
    """Returns one URL for each node. Raises ValueError, which never quotes `text`, because it may hold a password."""
    urls = [node for url in _NEXT_URL.split(text) for node in _nodes(_without_repeated_login(url))]
    if len(urls) == 1:
        return [text]  # as it was typed, so that messages can quote it
    if len(set(map(uses_tls, urls))) > 1:
        raise ValueError("mixes nodes with and without TLS; use one scheme for all")
    if len({split_database(url)[1] for url in urls}) > 1:
        raise ValueError("names different databases; give all nodes the same one")
    return urls


def _nodes(url: str) -> list[str]:
    """Returns one URL for each host of `url`. `urlsplit` accepts only one host, so they are separated first."""
    login, at, rest = url.rpartition("@")
    hosts, mark, query = rest.partition("?")
    first, *others = (host.strip() for host in hosts.split(","))
    head = split_url(f"{login}{at}{first}{mark}{query}")
    nodes = [head, *(split_url(f"{head.scheme}://{''.join(head.netloc.rpartition('@')[:2])}{host}") for host in others)]
    return [node._replace(path=node.path or nodes[-1].path, query=head.query).geturl() for node in nodes]


def _without_repeated_login(url: str) -> str:
    first = _FIRST_LOGIN.match(url)
    return url if first is None else re.sub(rf",\s*{re.escape(first[1])}", ",", url)


def split_database(url: str) -> tuple[str, int | None]:
    """Returns one node's URL without its database (`/2` or `?db=2`), and that database. Raises ValueError.

    Database 0 counts as none, because many URLs end in `/0` by default.
    """
    parts = split_url(url)
    parameters = parts.query.split("&")
    named = [each.removeprefix("db=") for each in parameters if each.startswith("db=") and each != "db="]
    if _DATABASE.fullmatch(path := parts.path.removeprefix("/")):
        parts, named = parts._replace(path=""), [*named, path]
    if not named:
        return url, None
    if not all(map(_DATABASE.fullmatch, named)) or len(set(map(int, named)) - {0}) > 1:
        raise ValueError("must name one database, by its number")
    query = "&".join(each for each in parameters if not each.startswith("db="))
    rest = parts._replace(query=query).geturl()
    return rest if "://" in url else rest.removeprefix("redis://"), max(map(int, named)) or None
