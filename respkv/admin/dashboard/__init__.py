"""The web dashboard on the metrics port: `page.html`, and the JSON data that it polls every second.

A visitor logs in as a respkv user with HTTP basic authentication. The node queries the cluster as that user, so the
dashboard shows only what the user's ACL rules allow. That scheme sends the password in clear text, so a visitor is
asked for one only over HTTPS or on this machine, where a tunnel or a TLS proxy may end. A header such as
`X-Forwarded-Proto` does not count: a proxy on another machine would still forward the password in clear text.

The page has its own login form, because a browser's login box cannot say why a login has failed. The page's requests
are marked with `X-Requested-With`, and get no challenge, which would open that box.

A scrape needs no login. It gets the metrics that name users only if it logs in, under the same conditions as a visitor,
as a user who may run ACL USERS.

Without a password, a request over loopback must name this machine in its `Host` header. Otherwise any web page could
read the slow log, with its keys and values, by resolving its own domain to 127.0.0.1 (DNS rebinding).
"""

from __future__ import annotations

import json
import socket
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from importlib.resources import files
from typing import Any, Final
from urllib.parse import urlsplit

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.dashboard.samples import Sample, SharedSamples, TooManyVisitors
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from respkv.config import ConfigError
from respkv.reporting.suggestions import complete
from respkv.text.address import is_loopback

_App = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]
_AUTH_ERRORS: Final = ("NOAUTH", "WRONGPASS", "NOPERM")
_SCRAPE_LOGIN_S: Final = 1.0  # the other metrics must arrive even while the node does not respond
_FOREIGN_HOST: Final = (
    "Without a password the dashboard answers only to local host names: use localhost, or set requirepass."
)
_CLEAR_TEXT: Final = (
    "The dashboard takes no password in clear text from another machine: use https:// if the node has a tls-port, or"
    " else a tunnel to the node's machine (ssh -L, kubectl port-forward) or a TLS proxy that runs there."
)


def _policy(page: str) -> str:
    """Returns a Content-Security-Policy that allows only the page's own script, to prevent script injection."""
    script = page.partition("<script>")[2].partition("</script>")[0]
    digest = b64encode(sha256(script.encode()).digest()).decode()
    return f"default-src 'none'; style-src 'unsafe-inline'; connect-src 'self'; script-src 'sha256-{digest}'"


def with_dashboard(
    metrics: _App,
    node: Address,
    remote_refusal: Callable[[bool], str | None],
    has_password: Callable[[], bool],
    addresses: Callable[[], list[Address]],
    name: str,
    connections_max: Callable[[], int],
    metrics_with_users: _App,
) -> _App:
    """Returns a WSGI application that serves the dashboard and passes every other request to `metrics`.

    Args:
        metrics: the application that serves the metrics that anyone may read.
        node: this node's client address.
        remote_refusal: returns why a visitor from another machine is not served, or None. It is told if they use HTTPS.
        has_password: whether the default user needs a password.
        addresses: returns the addresses at which to query this node, in order of preference. Raises ConfigError.
        name: this node's id.
        connections_max: returns the port's limit on connections. Visitors leave half of them to probes and scrapes.
        metrics_with_users: the application that serves all metrics.
    """
    page = (files(__package__) / "page.html").read_text()
    samples = SharedSamples(_sample, lambda: connections_max() // 2)
    security_headers = [
        ("Content-Security-Policy", _policy(page)),
        ("Cache-Control", "no-store"),
        ("X-Frame-Options", "DENY"),
    ]

    def respond(start: Callable[..., Any], status: str, kind: str, content: str, *more: tuple[str, str]) -> list[bytes]:
        start(status, [("Content-Type", f"{kind}; charset=utf-8"), *security_headers, *more])
        return [content.encode()]

    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "/")
        is_page = path == "/" and "text/html" in environ.get("HTTP_ACCEPT", "")
        is_scrape, authorization = not is_page and path != "/overview", environ.get("HTTP_AUTHORIZATION", "")
        if is_scrape and not authorization:
            return metrics(environ, start)
        is_local, is_https = is_loopback(environ["REMOTE_ADDR"]), environ.get("HTTPS") == "on"
        may_log_in = is_https or is_local or environ["REMOTE_ADDR"] == environ.get("SERVER_ADDR")
        if not may_log_in and (has_password() or authorization):
            refusal: str | None = _CLEAR_TEXT
        elif is_local and not has_password() and not _names_this_machine(environ.get("HTTP_HOST", "localhost"), node):
            refusal = _FOREIGN_HOST
        else:
            refusal = None if is_local or is_page else remote_refusal(is_https)
        if is_scrape:
            lists_users = not refusal and _may_list_users(addresses, authorization)
            return (metrics_with_users if lists_users else metrics)(environ, start)
        if refusal:
            return respond(start, "403 Forbidden", "text/plain", refusal)
        if is_page:
            return respond(start, "200 OK", "text/html", page)
        return overview(environ, start, authorization, may_log_in=may_log_in)

    def overview(
        environ: dict[str, Any], start: Callable[..., Any], authorization: str, *, may_log_in: bool
    ) -> Iterable[bytes]:
        try:
            sample = samples.get(tuple(_as_user(each, authorization) for each in addresses()))
        except TooManyVisitors:
            return respond(start, "503 Service Unavailable", "text/plain", "the dashboard is busy with other visitors")
        except ConfigError as problem:
            return respond(start, "503 Service Unavailable", "text/plain", f"{problem.option} is unusable: see the log")
        error = _failure(sample)
        if error.startswith(_AUTH_ERRORS):
            if not may_log_in:
                return respond(start, "403 Forbidden", "text/plain", _CLEAR_TEXT)
            challenge = [] if "HTTP_X_REQUESTED_WITH" in environ else [("WWW-Authenticate", 'Basic realm="respkv"')]
            return respond(start, "401 Unauthorized", "text/plain", error, *challenge)
        shown = _with_suggestions(sample) | {"served_by": name}
        return respond(start, "200 OK", "application/json", json.dumps(shown))

    return app


def _with_suggestions(sample: Sample) -> Sample:
    """Returns a copy of `sample` in which the suggestions of all messages are completed."""

    def completed(part: dict[str, Any], *fields: str) -> dict[str, Any]:
        return part | {field: complete(part[field]) for field in fields}

    return sample | {
        "warnings": list(map(complete, sample["warnings"])),
        "notes": list(map(complete, sample["notes"])),
        "nodes": [completed(node, "error", "not_ready") for node in sample["nodes"]],
        "change": sample["change"] and completed(sample["change"], "progress"),
        "upgrade_advice": complete("every node supports a later cluster version: run `respkv change upgrade`"),
    }


def _may_list_users(addresses: Callable[[], list[Address]], authorization: str) -> bool:
    """Asks the node, so that a failed login reaches ACL LOG like any other."""
    with suppress(ConfigError):
        for address in addresses():
            with (
                suppress(ClientError),
                Client(_as_user(address, authorization), _SCRAPE_LOGIN_S, is_admin=True) as client,
            ):
                client.call("ACL", "USERS")
                return True
    return False


def _sample(addresses: Sequence[Address]) -> Sample:
    """Samples the cluster through the first of this node's addresses that responds."""
    sample = sample_cluster(Watcher(addresses[0]))
    error = _failure(sample)
    return _sample(addresses[1:]) if error and not error.startswith(_AUTH_ERRORS) and addresses[1:] else sample


def _failure(sample: Sample) -> str:
    """Returns the error of this node if no node has responded, and otherwise an empty string."""
    errors: list[str] = [node["error"] for node in sample["nodes"]]
    return errors[0] if all(errors) else ""


def _names_this_machine(header: str, node: Address) -> bool:
    """Whether a `Host` header holds a loopback address or a name that no remote site controls."""
    try:
        host = (urlsplit(f"//{header}").hostname or "").removesuffix(".")
    except ValueError:
        return False
    names = (node.host.lower(), socket.gethostname().lower())
    return host in names or host.endswith(".localhost") or is_loopback(host)


def _as_user(node: Address, authorization: str) -> Address:
    """Returns `node` with the user name and password from an HTTP Authorization header."""
    scheme, _, encoded = authorization.partition(" ")
    if scheme.lower() != "basic":
        return node
    try:
        user, _, password = b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        return node
    return replace(node, user=user, password=password)
