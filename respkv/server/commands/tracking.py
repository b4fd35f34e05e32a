"""CLIENT TRACKING and related subcommands, for client-side caching (`respkv.server.events.tracking`)."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from respkv.commands.core.args import integer
from respkv.commands.core.table import command
from respkv.replies import errors
from respkv.replies.reply import OK, OrderedSet, Reply
from respkv.server.clients.registry import ClientRegistry
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.events.changes import Feed
from respkv.server.events.tracking import Tracker, Tracking
from respkv.server.session.subscriptions import TrackingState

_client = partial(command, kind="server", flags="loading stale noscript", group="connection", since="6.0.0")


@_client(
    "CLIENT|TRACKING",
    arity=-3,
    summary="Enable or disable client-side caching",
    complexity="O(1) without prefixes",
    syntax="(status: ON | OFF) [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
)
def client_tracking(call: Call, clients: ClientRegistry, feed: Feed, tracking: Tracking) -> Reply | Later:
    """Enables or disables tracking.

    The reply to ON waits until this node is subscribed to the key changes of every shard's leader, because a new
    subscription invalidates the client's whole cache.
    """
    tracker, prefixes = _options(call, clients, tracking)
    switch = call.args[2].upper()
    if switch == b"OFF":
        tracking.turn_off(call.connection)
        call.connection.update_slow_path()
        return OK
    if switch != b"ON":
        raise errors.syntax()
    current = tracking.trackers.get(call.session.id)
    _check(tracker, current, prefixes)
    if tracker.bcast and not prefixes:
        prefixes = [b""]
    if current is not None:
        prefixes = [*current.prefixes, *prefixes]
        tracker.holds, tracker.caching = current.holds, current.caching
        tracker.caches_scripts, tracker.script_reads = current.caches_scripts, current.script_reads
    ready = feed.begin()
    tracking.turn_on(tracker, prefixes)  # before the reply: pipelined commands may follow
    call.connection.update_slow_path()
    if call.in_transaction:
        tracking.invalidate_client(call.connection)
    if ready:
        return OK
    tracker.is_starting = current is None and not call.in_transaction
    answer = call.later_exclusive() if tracker.is_starting else call.later()

    def confirm() -> None:
        tracker.is_starting = False
        answer(OK)

    feed.when_ready(confirm)
    return LATER


def _options(call: Call, clients: ClientRegistry, tracking: Tracking) -> tuple[Tracker, list[bytes]]:
    """Parses the options of CLIENT TRACKING into tracking settings and BCAST prefixes. Raises RespError if invalid."""
    tracker = Tracker(call.connection, tracking.mark_of(call.session.id))
    prefixes: list[bytes] = []
    words = iter(call.args[3:])
    for word in words:
        option = word.upper()
        if option in _SWITCHES:
            setattr(tracker, _SWITCHES[option], True)
            continue
        value = next(words, None)
        if value is None or option not in (b"REDIRECT", b"PREFIX"):
            raise errors.syntax()
        if option == b"PREFIX":
            prefixes.append(value)
        elif tracker.redirect:
            raise errors.generic("A client can only redirect to a single other client")
        else:
            tracker.redirect = integer(value)
            if tracker.redirect not in clients:
                raise errors.generic("The client ID you want redirect to does not exist")
    return tracker, prefixes


_SWITCHES = {b"BCAST": "bcast", b"OPTIN": "optin", b"OPTOUT": "optout", b"NOLOOP": "noloop"}


def _check(tracker: Tracker, current: Tracker | None, prefixes: list[bytes]) -> None:
    """Raises RespError if the options conflict with each other or with the client's current tracking mode."""
    if prefixes and not tracker.bcast:
        raise errors.generic("PREFIX option requires BCAST mode to be enabled")
    again = "before disabling tracking for this client, and then re-enabling it with a different mode."
    if current is not None and current.bcast != tracker.bcast:
        raise errors.generic("You can't switch BCAST mode on/off " + again)
    if tracker.bcast and (tracker.optin or tracker.optout):
        raise errors.generic("OPTIN and OPTOUT are not compatible with BCAST")
    if tracker.optin and tracker.optout:
        raise errors.generic("You can't specify both OPTIN mode and OPTOUT mode")
    if current is not None and ((tracker.optin and current.optout) or (tracker.optout and current.optin)):
        raise errors.generic("You can't switch OPTIN/OPTOUT mode " + again)
    for at, prefix in enumerate(prefixes):
        _check_overlap(prefix, current.prefixes if current is not None else (), "an existing prefix")
        _check_overlap(prefix, prefixes[at + 1 :], "another provided prefix")


def _check_overlap(prefix: bytes, others: Iterable[bytes], what: str) -> None:
    for other in others:
        if prefix.startswith(other) or other.startswith(prefix):
            shown, also = errors.quoted(prefix, len(prefix)), errors.quoted(other, len(other))
            raise errors.generic(
                f"Prefix '{shown}' overlaps with {what} '{also}'. Prefixes for a single client must not overlap."
            )


@_client(
    "CLIENT|CACHING",
    arity=3,
    summary="Choose whether the keys of the next command are tracked",
    syntax="(mode: YES | NO)",
)
def client_caching(call: Call) -> Reply:
    tracker, word = call.session.tracker, call.args[2].upper()
    if tracker is None:
        raise errors.generic(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
        )
    if word not in (b"YES", b"NO"):
        raise errors.syntax()
    if not tracker.may_cache(word):
        mode = "OPTIN" if word == b"YES" else "OPTOUT"
        raise errors.generic(f"CLIENT CACHING {word.decode()} is only valid when tracking is enabled in {mode} mode.")
    tracker.caching = True
    return OK


@_client(
    "CLIENT|GETREDIR", arity=2, summary="Return the ID of the client that receives this connection's invalidations"
)
def client_getredir(call: Call) -> Reply:
    tracker = call.session.tracker
    return -1 if tracker is None else tracker.redirect


@_client("CLIENT|TRACKINGINFO", arity=2, since="6.2.0", summary="Show the tracking settings of this connection")
def client_trackinginfo(call: Call) -> Reply:
    tracker = call.session.tracker
    if tracker is None:
        return {b"flags": {b"off"}, b"redirect": -1, b"prefixes": []}
    return {b"flags": _flags(tracker), b"redirect": tracker.redirect, b"prefixes": list(tracker.prefixes)}


def _flags(tracker: TrackingState) -> OrderedSet:
    """Returns the flags of CLIENT TRACKINGINFO, in Redis's order."""
    flags = {
        b"on": True,
        b"bcast": tracker.bcast,
        b"optin": tracker.optin,
        b"caching-yes": tracker.optin and tracker.caching,
        b"optout": tracker.optout,
        b"caching-no": tracker.optout and tracker.caching,
        b"noloop": tracker.noloop,
        b"broken_redirect": tracker.broken,
    }
    return OrderedSet(name for name, holds in flags.items() if holds)
