"""CLIENT, which inspects, names, pauses and closes connections, and MONITOR."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial

from respkv.commands.core.args import INT_MAX, at_least, integer, integer_or_error, parse_timeout_ms
from respkv.commands.core.table import command
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, Verbatim
from respkv.server.auth.access import Access
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.buffers import Buffers
from respkv.server.clients.connection import Connection
from respkv.server.clients.registry import ClientRegistry
from respkv.server.commands.client_filters import SYNTAX as FILTERS
from respkv.server.commands.client_filters import choice, chosen
from respkv.server.commands.client_lines import line_of
from respkv.server.commands.connection import is_printable, set_name
from respkv.server.commands.containers import at_most, container, declare_help
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.events.monitor import Monitors
from respkv.server.events.pubsub import Messaging
from respkv.server.limits.pause import Pause
from respkv.server.routing import SlotRouter
from respkv.server.session.session import REPLY_OFF, REPLY_ON, REPLY_SKIP, command_name

_MORE_FILTERS = "9.0.0 Takes more filters, and the `NOT-` prefix to negate one"

_client = partial(command, kind="server", flags="loading stale noscript", group="connection")
_client_admin = partial(command, kind="server", flags="admin loading stale noscript", group="connection")


container(
    "CLIENT", group="connection", group_category=False, since="2.4.0", summary="Inspect and manage client connections"
)


@_client("CLIENT|ID", arity=2, since="5.0.0", summary="Return the ID of this connection")
def client_id(call: Call) -> Reply:
    return call.session.id


@_client("CLIENT|GETNAME", arity=2, since="2.6.9", summary="Return the name of this connection")
def client_getname(call: Call) -> Reply:
    return call.session.name or None


@_client(
    "CLIENT|SETNAME",
    arity=3,
    since="2.6.9",
    summary="Name this connection",
    tips="request_policy:all_nodes response_policy:all_succeeded",
    syntax="connection-name",
)
def client_setname(call: Call) -> Reply:
    set_name(call.session, call.args[2])
    return OK


@_client(
    "CLIENT|SETINFO",
    arity=4,
    since="7.2.0",
    summary="Set the name or version of the client library",
    tips="request_policy:all_nodes response_policy:all_succeeded",
    syntax="(attr: LIB-NAME libname | LIB-VER libver)",
)
def client_setinfo(call: Call) -> Reply:
    """Records the library name or version that a client sends when it connects (Redis 7.2)."""
    _, _, option, value = call.args
    attribute = {b"LIB-NAME": "lib_name", b"LIB-VER": "lib_version"}.get(option.upper())
    if attribute is None:
        raise errors.generic(f"Unrecognized option '{errors.quoted(option)}'")
    if not is_printable(value):
        name = option.decode().lower()
        raise errors.generic(f"{name} cannot contain spaces, newlines or special characters.")
    setattr(call.session, attribute, value)
    return OK


@_client(
    "CLIENT|CAPA",
    arity=-3,
    since="8.0.0",
    summary="Declare client capabilities, which are ignored",
    syntax="capability...",
)
def client_capa(call: Call) -> Reply:
    """Ignores the capabilities. Valkey clients announce that they follow `-REDIRECT`, which respkv never sends."""
    return OK


@_client_admin(
    "CLIENT|NO-EVICT",
    arity=3,
    since="7.0.0",
    summary="Choose whether this connection may be closed to free memory",
    syntax="(enabled: ON | OFF)",
)
def client_no_evict(call: Call) -> Reply:
    call.session.no_evict = choice(call.args[2], b"ON", b"OFF")
    return OK


@_client("CLIENT|INFO", arity=2, since="6.2.0", summary="Describe this connection", tips="nondeterministic_output")
def client_info(call: Call, router: SlotRouter, clients: ClientRegistry) -> Reply:
    return _listing(call, router, clients, [call.connection])


@_client_admin(
    "CLIENT|LIST",
    arity=-2,
    since="2.4.0",
    summary="Describe the connections to this node",
    tips="nondeterministic_output",
    complexity="O(N) for N connections",
    syntax="[TYPE (normal_master_replica_pubsub: NORMAL | MASTER | REPLICA | PUBSUB)@5.0.0] "
    "[ID (id: client-id:integer...)@6.2.0] [USER username]@8.1.0 [ADDR ip:port]@8.1.0 "
    f"[LADDR ip:port]@8.1.0 [SKIPME yes/no]@8.1.0 [MAXAGE maxage:integer]@8.1.0 {FILTERS}",
    history=(
        "2.8.12 Returns `id`",
        "5.0.0 Takes `TYPE`",
        "6.0.0 Returns `user`",
        "6.2.0 Takes `ID`; returns `laddr`, `redir`, `argv-mem` and `tot-mem`",
        "7.0.0 Returns `multi-mem`, `rbs`, `rbp` and `resp`",
        "7.0.3 Returns `ssub`",
        "8.1.0 Takes all filters of `CLIENT KILL`",
        _MORE_FILTERS,
    ),
)
def client_list(call: Call, router: SlotRouter, clients: ClientRegistry, access: Access) -> Reply:
    id_of = partial(integer_or_error, error_text="Invalid client ID")
    return _listing(
        call, router, clients, chosen(call, router, clients, access, call.args[2:], skip_me=False, id_of=id_of)
    )


def _listing(call: Call, router: SlotRouter, clients: ClientRegistry, connections: Iterable[Connection]) -> Verbatim:
    now, listed = clients.clock.now(), list(connections)
    lines = [
        line_of(router, c, now, command_name(call.args), _with_current_command(call, held), call.token)
        if c is call.connection
        else line_of(router, c, now, c.session.last_command, held)
        for c, held in zip(listed, clients.buffers(listed), strict=True)
    ]
    return Verbatim(b"".join(line + b"\n" for line in lines))


def _with_current_command(call: Call, held: Buffers) -> Buffers:
    """Returns the caller's buffer sizes `held`, plus the executing command, its pipeline and the replies so far.

    Redis reports these too, because they stay in its buffers until the command ends.
    """
    return held._replace(
        query=held.query + call.batch.size,
        arguments=held.arguments + sum(map(len, call.args)),
        replies=held.replies + (call.batch.reply_bytes if isinstance(call.batch, PipelineBatch) else 0),
    )


@_client_admin(
    "CLIENT|KILL",
    arity=-3,
    since="2.4.0",
    summary="Close connections",
    complexity="O(N) for N connections",
    syntax="(filter: ip:port@-2.8.12 | "
    "(new-format: [ID client-id:integer@2.8.12] | "
    "[TYPE (normal_master_slave_pubsub: NORMAL | MASTER@3.2.0 | SLAVE | REPLICA@5.0.0 | PUBSUB)@2.8.12] | "
    "[USER username] | [ADDR ip:port] | [LADDR ip:port@6.2.0] | [SKIPME yes/no] | "
    f"[MAXAGE maxage:integer]@7.4.0 | {FILTERS.replace(' [', ' | [')})...)",
    history=(
        "2.8.12 Takes several filters",
        "2.8.12 Takes `ID`",
        "3.2.0 Takes `TYPE MASTER`",
        "5.0.0 Takes `TYPE REPLICA` as well as `TYPE SLAVE`",
        "6.2.0 Takes `LADDR`",
        "7.4.0 Takes `MAXAGE`",
        _MORE_FILTERS,
    ),
)
def client_kill(call: Call, router: SlotRouter, clients: ClientRegistry, access: Access) -> Reply:
    if len(call.args) == 3:
        for connection in list(clients.values()):
            if os.fsencode(connection.session.address) == call.args[2]:
                _kill(call, connection)
                return OK
        raise errors.no_such_client()
    id_of = partial(at_least, 1, error_text="client-id should be greater than 0")
    connections = chosen(call, router, clients, access, call.args[2:], skip_me=True, id_of=id_of)
    for connection in connections:
        _kill(call, connection)
    return len(connections)


def _kill(call: Call, connection: Connection) -> None:
    """Closes a connection. If it is the caller's own, the reply is sent first."""
    if connection is call.connection:
        connection.close_after_replies()
    else:
        connection.abort()


@_client_admin(
    "CLIENT|PAUSE",
    arity=-3,
    since="2.9.50",
    summary="Pause client commands for a given time",
    syntax="timeout:integer [mode: WRITE | ALL]@6.2.0",
    history=("6.2.0 Takes `WRITE` and `ALL`",),
)
def client_pause(call: Call, messaging: Messaging, pause: Pause) -> Reply | Later:
    """Pauses all nodes in the standalone view, which presents one server, and only this node in the cluster view."""
    args = call.args
    at_most(call, 4)
    mode = args[3].upper() if len(args) == 4 else b"ALL"
    if mode not in (b"WRITE", b"ALL"):
        raise errors.generic("CLIENT PAUSE mode must be WRITE or ALL")
    milliseconds = min(parse_timeout_ms(args[2]), INT_MAX >> 2)
    pause.begin(milliseconds / 1000, everything=mode == b"ALL")
    return _pause_peers(call, messaging, pause, milliseconds or 1, everything=mode == b"ALL")


@_client_admin(
    "CLIENT|UNPAUSE", arity=2, since="6.2.0", summary="End CLIENT PAUSE", complexity="O(N) for N paused clients"
)
def client_unpause(call: Call, messaging: Messaging, pause: Pause) -> Reply | Later:
    pause.end()
    return _pause_peers(call, messaging, pause, 0, everything=False)


def _pause_peers(
    call: Call, messaging: Messaging, pause: Pause, milliseconds: int, *, everything: bool
) -> Reply | Later:
    if call.session.cluster_view or messaging.has_no_peers:
        return OK
    answer = call.later()
    pause.broadcast(milliseconds, everything=everything, done=lambda _: answer(OK))
    return LATER


@_client(
    "CLIENT|REPLY",
    arity=3,
    since="3.2.0",
    summary="Choose whether this connection gets replies",
    syntax="(on_off_skip: ON | OFF | SKIP)",
)
def client_reply(call: Call) -> Reply | Later:
    mode, session = call.args[2].upper(), call.session
    if mode == b"ON":
        session.reply_mode = REPLY_ON
    elif mode == b"OFF":
        session.reply_mode = REPLY_OFF
    elif mode == b"SKIP":
        session.reply_mode = session.reply_mode or REPLY_SKIP
    else:
        raise errors.syntax()
    call.connection.update_slow_path()
    return OK if mode == b"ON" else LATER


@_client_admin(
    "CLIENT|UNBLOCK",
    arity=-3,
    since="5.0.0",
    summary="Unblock a blocked client",
    complexity="O(log N) for N connections",
    syntax="client-id:integer [timeout_error: TIMEOUT | ERROR]",
)
def client_unblock(call: Call, clients: ClientRegistry) -> Reply:
    args = call.args
    at_most(call, 4)
    reason = args[3].upper() if len(args) == 4 else b"TIMEOUT"
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise errors.generic("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    client = clients.get(integer(args[2]))
    if client is None or (unblock := next(iter(client.session.blocked), client.session.unblock_tentative)) is None:
        return 0
    unblock(reason == b"ERROR")
    return 1


@_client(
    "CLIENT|NO-TOUCH",
    arity=3,
    since="7.2.0",
    summary="Set the no-touch flag, which only affects CLIENT LIST",
    syntax="(enabled: ON | OFF)",
)
def client_no_touch(call: Call) -> Reply:
    """Sets the no-touch flag of Redis 7.2, which only CLIENT LIST shows.

    The client's reads still count as accesses under an LRU or LFU eviction policy.
    """
    call.session.no_touch = choice(call.args[2], b"ON", b"OFF")
    return OK


@command(
    "MONITOR",
    kind="server",
    arity=1,
    flags="admin loading stale noscript",
    group="server",
    since="1.0.0",
    summary="Show the commands of this node's clients as they run",
    complexity="",
)
def monitor(call: Call, monitors: Monitors) -> Reply | Later:
    """Streams the commands of this node's clients, in both views. As in Redis, a repeated MONITOR gets no reply."""
    if call.in_transaction:
        raise errors.generic("MONITOR isn't allowed for DENY BLOCKING client")
    if call.session.monitors:
        return LATER
    monitors.add(call.connection)
    return OK


_KILL = (
    "Close the connections that match all of these filters:\n"
    "* ADDR <ip:port>\n  The client has this address.\n"
    "* ID <client-id>\n  The connection has this ID.\n"
    "* LADDR <ip:port>\n  The client has connected to this address.\n"
    "* TYPE (NORMAL|MASTER|REPLICA|PUBSUB)\n  The client is of this type.\n"
    "* USER <username>\n  The client is authenticated as this user.\n"
    "* MAXAGE <seconds>, IDLE <seconds>\n  The client has been connected, or idle, for at least this long.\n"
    "* NAME, LIB-NAME, LIB-VER, DB, IP <value>\n  LIST shows this value.\n"
    "* FLAGS <flags>\n  LIST shows all of these flags.\n"
    "* SKIPME (YES|NO)\n  Whether to skip the calling connection (default: YES).\n"
    "The prefix NOT-, as in NOT-NAME, negates any filter except MAXAGE, IDLE and SKIPME."
)
declare_help(
    "CLIENT",
    "5.0.0",
    ("CAPA <capability> [<capability> ...]", "Declare client capabilities, which are ignored."),
    ("CACHING (YES|NO)", "Choose whether the keys of the next command are tracked, after OPTIN or OPTOUT."),
    ("GETREDIR", "Return the ID of the client that receives this connection's invalidations."),
    ("GETNAME", "Return the name of this connection."),
    ("ID", "Return the ID of this connection."),
    ("INFO", "Describe this connection."),
    ("KILL <ip:port>", "Close the connection of the client with this address."),
    ("KILL <option> <value> [<option> <value> [...]]", _KILL),
    ("LIST [<option> <value> [...]]", "Describe the connections to this node, or those that KILL would close."),
    ("UNPAUSE", "End PAUSE."),
    ("PAUSE <timeout> [WRITE|ALL]", "Pause writes, or all commands, for <timeout> milliseconds."),
    ("REPLY (ON|OFF|SKIP)", "Choose whether this connection gets replies; SKIP suppresses the next one."),
    ("UNBLOCK <clientid> [TIMEOUT|ERROR]", "Unblock a blocked client as if it had timed out, or with an error."),
    (
        "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]]\n         [OPTIN] [OPTOUT] [NOLOOP]",
        "Enable or disable client-side caching.",
    ),
    ("TRACKINGINFO", "Show the tracking settings of this connection."),
    ("NO-TOUCH (ON|OFF)", "Set the no-touch flag, which only affects LIST."),
    ("NO-EVICT (ON|OFF)", "Choose whether this connection may be closed to free memory."),
    ("SETINFO (LIB-NAME|LIB-VER) <value>", "Set the name or version of the client library."),
    ("SETNAME <name>", "Name this connection."),
)
