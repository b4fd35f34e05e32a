"""Parses the URLs of the command line, and selects a node from a list.

A *URL list* is one or more URLs, separated by commas. A URL may itself have several hosts, which share its scheme,
login, database and query: `rediss://admin@a:6379,b:6379/2`. The login may be repeated before each host. Passwords can
contain commas, so everything else up to a URL's last `@` is its login.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from respkv.admin.client import Address, Client, ClientError, uses_tls
from respkv.admin.probe import Problem, readiness_problem

ANSWER_S: Final = 3.0
"""How long a listed node may take to accept a connection, and to send each reply."""
_NEXT_URL: Final = re.compile(r",\s*(?=[a-zA-Z]+://)")
_PARTS: Final = re.compile(r"(?P<scheme>[a-zA-Z]+://)?(?P<login>.*@)?(?P<hosts>[^?]*)(?P<query>.*)", re.DOTALL)
_FIRST_LOGIN: Final = re.compile(r"(?:[a-zA-Z]+://)?([^@]+@)")
_DATABASE: Final = re.compile(r"[0-9]{1,9}")
_LOGIN_ERRORS: Final = ("NOAUTH", "NOPERM", "WRONGPASS")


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


def first_answering(addresses: Sequence[Address]) -> tuple[int, list[str]]:
    """Returns the index of the first node that answers, and why each earlier one was skipped. Raises ClientError.

    A rejected login is an answer, which the tool then reports. A node that cannot serve, because it is loading or
    cut off from the majority, is selected only if no other node can.
    """
    problems: list[str] = []
    not_serving: list[int] = []
    for index, address in enumerate(addresses):
        try:
            with Client(address, ANSWER_S) as client:
                client.call("PING")
        except ClientError as error:
            if error.code in _LOGIN_ERRORS:
                return index, problems
            problem = Problem(str(error).removeprefix(f"cannot connect to {address}: "), bool(error.code))
        else:
            found = readiness_problem(address, ANSWER_S)
            if found is None or not found.has_answered:  # Redis has no readiness check
                return index, problems
            problem = found
        problems.append(f"{address} ({problem.reason})")
        if problem.has_answered:
            not_serving.append(index)
    if not not_serving:
        raise ClientError(f"no node answers: {', '.join(problems)}")
    return not_serving[0], problems[: not_serving[0]]
