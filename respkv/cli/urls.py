"""Parses the URLs of the command line.

A *URL list* is one or more URLs, separated by commas. A URL may itself have several hosts, which share its scheme,
login, database and query: `rediss://admin@a:6379,b:6379/2`. The login may be repeated before each host. Passwords can
contain commas, so everything else up to a URL's last `@` is its login.
"""

from __future__ import annotations

import re
from typing import Final

from respkv.admin.client import uses_tls

_NEXT_URL: Final = re.compile(r",\s*(?=[a-zA-Z]+://)")
_PARTS: Final = re.compile(r"(?P<scheme>[a-zA-Z]+://)?(?P<login>.*@)?(?P<hosts>[^?]*)(?P<query>.*)", re.DOTALL)
_FIRST_LOGIN: Final = re.compile(r"(?:[a-zA-Z]+://)?([^@]+@)")
_DATABASE: Final = re.compile(r"[0-9]{1,9}")


def split_list(text: str) -> list[str]:
    """Returns one URL for each node. Raises ValueError, which never quotes `text`, because it may hold a password."""
    urls = []
    for url in _NEXT_URL.split(text):
        scheme, login, hosts, query = _parts(_without_repeated_login(url))
        nodes = [node.strip() for node in hosts.split(",")]
        _, slash, database = nodes[-1].partition("/")
        for node in nodes:
            path = "" if "/" in node else slash + database
            urls.append(f"{scheme or 'redis://'}{login}{node}{path}{query}")
    if len(urls) == 1:
        return [text]  # as it was typed, so that messages can quote it
    if len(set(map(uses_tls, urls))) > 1:
        raise ValueError("mixes nodes with and without TLS; use one scheme for all")
    if len({split_database(url)[1] for url in urls}) > 1:
        raise ValueError("names different databases; give all nodes the same one")
    return urls


def _without_repeated_login(url: str) -> str:
    first = _FIRST_LOGIN.match(url)
    return url if first is None else re.sub(rf",\s*{re.escape(first[1])}", ",", url)


def split_database(url: str) -> tuple[str, int | None]:
    """Returns one node's URL without its database (`/2` or `?db=2`), and that database. Raises ValueError.

    Database 0 counts as none, because many URLs end in `/0` by default.
    """
    scheme, login, node, query = _parts(url)
    parameters = query.removeprefix("?").split("&")
    named = [each.removeprefix("db=") for each in parameters if each.startswith("db=") and each != "db="]
    host, _, path = node.partition("/")
    if _DATABASE.fullmatch(path):
        node, named = host, [*named, path]
    if not named:
        return url, None
    if not all(map(_DATABASE.fullmatch, named)) or len(set(map(int, named)) - {0}) > 1:
        raise ValueError("must name one database, by its number")
    query = "&".join(each for each in parameters if not each.startswith("db="))
    return f"{scheme}{login}{node}{'?' if query else ''}{query}", max(map(int, named)) or None


def _parts(url: str) -> tuple[str, ...]:
    match = _PARTS.fullmatch(url)
    assert match is not None  # every part is optional
    return match.groups("")
