"""Records why each peer is not connected, and logs that at a limited rate, because peers retry every second."""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import structlog

from respkv.net import resolver
from respkv.net.resolver import LookupFailed
from respkv.text.address import HostPort, is_loopback

log = structlog.get_logger()

REFUSED_REASONS_MAX = 100
REFUSED_LOG_INTERVAL_S = 1.0
BROKEN_LOG_INTERVAL_S = 60.0
DIAL_LOG_DELAY_S = 3.0  # a peer that restarts refuses connections for a moment
DIAL_LOG_INTERVAL_S = 60.0

ALIGN_TLS: Final = "check tls-cluster, the certificates and the CA on both nodes"
_REFUSED: Final = os.strerror(errno.ECONNREFUSED).lower()
_LOCAL_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class LinkFailure(NamedTuple):
    """Why there is no link to a peer.

    Attributes:
        remedy: what the operator should check; empty if nothing answers at the peer's address.
        may_be_lost: the failure is one that the loss of the peer's machine would cause.
    """

    reason: str
    remedy: str = ""
    may_be_lost: bool = False


def connect_failure(error: OSError) -> LinkFailure:
    """Describes an error of the name lookup or of the TCP connection."""
    if isinstance(error, LookupFailed):
        is_unknown = error.errno in {socket.EAI_NONAME, socket.EAI_NODATA}
        remedy = "check the host name and its DNS record" if is_unknown else "check this machine's name servers"
        return LinkFailure(str(error.strerror), remedy, may_be_lost=is_unknown)
    if error.errno in _LOCAL_ERRORS:
        return LinkFailure(_describe(error), "check this node's limits on open files and memory")
    return LinkFailure(_describe(error), may_be_lost=True)


def tls_failure(error: OSError) -> LinkFailure:
    """Describes an error of the TLS handshake."""
    if isinstance(error, TimeoutError):  # the kernel accepts connections for a frozen process
        return LinkFailure("the TLS handshake timed out", may_be_lost=True)
    return LinkFailure(f"the TLS handshake failed: {_describe(error)}", ALIGN_TLS)


def _describe(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate is not accepted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return str(getattr(error, "reason", None) or error).lower().replace("_", " ")
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno).lower()
    return "connection timed out" if isinstance(error, TimeoutError) else str(error) or "the peer closed the connection"


def _refusal_remedy(host: str) -> str:
    """Says what to check if `host` refuses connections to its peer port."""
    addresses = [address for address in resolver.known(host) if address != host]
    if addresses and all(map(is_loopback, addresses)) and not is_loopback(host):
        return f"start that node; if it is on another machine, {host} must not resolve to {addresses[0]} on this one"
    where = ", ".join(addresses) or host
    return f"start that node; if it runs, check that its bind includes {where}, and that no firewall rejects the port"


class _Dials(NamedTuple):
    """The log state of consecutive failed dials to one peer."""

    since: float  # the first failure, or the last time that they were logged
    logged: Mapping[HostPort, LinkFailure]


class FailureLog:
    """Writes the log events `peer_refused`, `peer_link_broken` and `peer_dial_failed`.

    `now` returns the time in seconds.

    Attributes:
        latest: by peer, why the last attempt to establish a link failed. A peer that connects is removed.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.latest: dict[str, LinkFailure] = {}
        self._now = now
        self._broken: dict[str | None, tuple[str, float]] = {}  # by peer: the last failure and when it was logged
        self._refused: dict[str, tuple[float, int]] = {}  # by reason: when last logged, and the count since
        self._dials: dict[str, _Dials] = {}

    def refused(self, reason: str, address: Any) -> None:
        """Logs a failed handshake, at most once per second for each reason, with the number suppressed in between."""
        now = self._now()
        logged_at, suppressed = self._refused.get(reason, (float("-inf"), 0))
        if now - logged_at < REFUSED_LOG_INTERVAL_S:
            self._refused[reason] = (logged_at, suppressed + 1)
            return
        log.warning("peer_refused", reason=reason, address=address, untold_before=suppressed)
        self._refused[reason] = (now, 0)
        if len(self._refused) > REFUSED_REASONS_MAX:  # a reason may quote what a port scanner has sent
            del self._refused[next(iter(self._refused))]

    def broken(self, peer: str | None, reason: str, *, once: bool) -> None:
        """Logs why the link to `peer` failed.

        `once` marks a refusal, which every new link will meet again. The same one is logged at most once a minute.
        """
        now = self._now()
        logged, logged_at = self._broken.get(peer, ("", 0.0))
        if not once or reason != logged or now - logged_at >= BROKEN_LOG_INTERVAL_S:
            log.warning("peer_link_broken", peer=peer, reason=reason)
            self._broken[peer] = reason, now
        if once and peer is not None:
            self.latest[peer] = LinkFailure(reason, "correct what the reason names")

    def dial_failed(self, peer: str, failures: Mapping[HostPort, LinkFailure]) -> None:
        """Records why no address of `peer` could be dialed.

        That is logged once it has lasted `DIAL_LOG_DELAY_S`, and again when it changes or after a minute.
        """
        now = self._now()
        self.latest[peer] = min(failures.values(), key=lambda failure: (failure.may_be_lost, not failure.remedy))
        since, logged = self._dials.setdefault(peer, _Dials(now, {}))
        if now - since < (DIAL_LOG_INTERVAL_S if failures == logged else DIAL_LOG_DELAY_S):
            return
        self._dials[peer] = _Dials(now, failures)
        for address, (reason, remedy, _) in failures.items():
            remedy = remedy or (_refusal_remedy(address.host) if reason == _REFUSED else "")
            advice = {"remedy": remedy} if remedy else {}
            log.warning("peer_dial_failed", peer=peer, address=str(address), reason=reason, **advice)

    def connected(self, peer: str) -> None:
        """Forgets the failures of `peer`, which has connected, so that its next ones are logged as new."""
        for failures in (self._broken, self._dials, self.latest):
            failures.pop(peer, None)
