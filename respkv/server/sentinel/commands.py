"""The commands of the Sentinel port. They are separate from the main command table and have no access to keys.

Replies and error texts are those of Redis Sentinel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from respkv.acl.user import DEFAULT
from respkv.commands.core.glob import matches
from respkv.constants.version import __version__
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK, PONG, Encoded, Push, Reply, RespError, Simple
from respkv.resp.encoder import encode
from respkv.server.auth.access import Access
from respkv.server.commands.connection import parse_protocol, set_name
from respkv.server.identity.reported_version import ReportedVersion
from respkv.server.sentinel.events import CHANNELS, EventSource
from respkv.server.sentinel.records import SentinelRecords
from respkv.server.session.session import Session

SUBSCRIPTIONS_MAX: Final = 64
CHANNEL_BYTES_MAX: Final = 256

_BEFORE_AUTH: Final = frozenset(("auth", "hello", "quit"))
_WHILE_SUBSCRIBED: Final = frozenset(("subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ping", "quit"))
_HELP: Final = (
    b"SENTINEL <subcommand> [<master-name>]. Subcommands are:",
    b"GET-MASTER-ADDR-BY-NAME <master-name>: the address of the node that clients should use",
    b"MASTERS, MASTER <master-name>: the state of that node",
    b"REPLICAS <master-name>, SLAVES <master-name>: the other nodes",
    b"SENTINELS <master-name>: the Sentinel ports of the other nodes",
    b"CKQUORUM <master-name>: whether this node reaches enough nodes to name a master",
    b"CONFIG GET <pattern> [<pattern> ...]: the announced address of this Sentinel port",
    b"MYID: the id of this node",
    b"FAILOVER <master-name>: make another node the master, and disconnect the clients of the old one",
    b"The subcommands that configure monitoring are not supported.",
)

Args = list[bytes]


class SentinelClient:
    """The state of one client of the Sentinel port. `session.user` is the only user that it can authenticate as.

    `records` describes the master, the replicas and the other sentinels for the replies. `fail_over` replaces the
    master, or raises RespError.

    Attributes:
        channels, patterns: its subscriptions, each mapped to the event channels that it matches.
        has_quit: the connection must be closed after the last reply.
    """

    def __init__(
        self,
        session: Session,
        records: SentinelRecords,
        version: ReportedVersion,
        access: Access,
        fail_over: Callable[[], None],
    ) -> None:
        self._access = access
        self.fail_over = fail_over
        self.session = session
        self.records = records
        self.version = version
        self.channels: dict[bytes, list[bytes]] = {}
        self.patterns: dict[bytes, list[bytes]] = {}
        self.has_quit = False
        self._events: EventSource | None = None

    @property
    def subscriptions(self) -> int:
        return len(self.channels) + len(self.patterns)

    def execute(self, args: Args) -> bytes:
        """Executes one command and returns its encoded reply."""
        try:
            name, command = _resolve(args)
            if self._access.is_unreadable:
                raise errors.users_unreadable()
            if not self.session.authenticated and name not in _BEFORE_AUTH:
                raise errors.no_auth()
            if self.subscriptions and self.session.protocol == 2 and name not in _WHILE_SUBSCRIBED:
                raise errors.while_subscribed(name)
            reply = command.run(self, args)
        except RespError as error:
            return encode(error, self.session.protocol)
        return encode(reply, self.session.protocol)

    def event_messages(self) -> bytes:
        """Returns the encoded messages for the subscribed events that have occurred since the last call."""
        if not self.subscriptions:
            self._events = None
            return b""
        self._events = self._events or EventSource(self.records, self.session)
        messages = []
        for channel, text in self._events.poll():
            if channel in self.channels:
                messages.append([b"message", channel, text])
            messages += [
                [b"pmessage", each, channel, text] for each, found in self.patterns.items() if channel in found
            ]
        return self.pushed(messages).data

    def pushed(self, messages: Iterable[Sequence[Reply]]) -> Encoded:
        """Encodes Pub/Sub messages in this client's protocol."""
        return Encoded(b"".join(encode(Push(list(items)), self.session.protocol) for items in messages))


# -- connection commands


def _ping(client: SentinelClient, args: Args) -> Reply:
    if len(args) > 2:
        raise errors.arity("ping")
    if client.subscriptions and client.session.protocol == 2:
        return [b"pong", b"".join(args[1:])]
    return args[1] if len(args) == 2 else PONG


def _auth(client: SentinelClient, args: Args) -> Reply:
    if len(args) > 3:
        raise errors.syntax()
    if len(args) == 2 and client.session.user.open:
        raise errors.auth_without_password()
    _log_in(client.session, DEFAULT if len(args) == 2 else args[1], args[-1])
    return OK


def _log_in(session: Session, name: bytes, password: bytes) -> None:
    if not session.user.accepts(password) or name != session.user.name:
        raise errors.wrong_pass()
    session.authenticated = True


def _hello(client: SentinelClient, args: Args) -> Reply:
    session, options = client.session, args[2:]
    protocol = parse_protocol(args[1]) if len(args) > 1 else session.protocol
    while options:
        if options[0].upper() == b"AUTH" and len(options) >= 3:
            _log_in(session, options[1], options[2])
            del options[:3]
        elif options[0].upper() == b"SETNAME" and len(options) >= 2:
            set_name(session, options[1])
            del options[:2]
        else:
            raise errors.hello_syntax(options[0])
    if not session.authenticated:
        raise errors.hello_no_auth()
    session.protocol = protocol
    return {
        b"server": b"redis",
        b"version": client.version.current.encode(),
        b"proto": protocol,
        b"id": session.id,
        b"mode": b"sentinel",
        b"modules": [],
    }


def _set_name(client: SentinelClient, args: Args) -> Reply:
    set_name(client.session, args[2])
    return OK


def _key_option(_client: SentinelClient, args: Args) -> Reply:
    """Accepts a client option that has no effect on a port without keys. Libraries set those on every connection."""
    if args[2].upper() not in (b"ON", b"OFF"):
        raise errors.syntax()
    return OK


def _quit(client: SentinelClient, _args: Args) -> Reply:
    client.has_quit = True
    return OK


def _info(client: SentinelClient, args: Args) -> Reply:
    records, session = client.records, client.session
    master = records.master_record(session)
    summary = (
        f"name={records.name.decode()},status={'sdown' if records.master is None else 'ok'},"
        f"address={master[b'ip'].decode()}:{int(master[b'port'])},"
        f"slaves={int(master[b'num-slaves'])},sentinels={int(master[b'num-other-sentinels']) + 1}"
    )
    sections = {
        b"server": (
            "# Server",
            f"redis_version:{client.version.current}",
            "redis_mode:sentinel",
            f"respkv_version:{__version__}",
            f"run_id:{records.own_id}",
        ),
        b"sentinel": (
            "# Sentinel",
            "sentinel_masters:1",
            "sentinel_tilt:0",
            "sentinel_running_scripts:0",
            "sentinel_scripts_queue_length:0",
            "sentinel_simulate_failure_flags:0",
            f"master0:{summary}",
        ),
    }
    wanted = {name.lower() for name in args[1:]}
    if not wanted or wanted & {b"default", b"all", b"everything"}:
        wanted = set(sections)
    texts = ["\r\n".join(lines) + "\r\n" for name, lines in sections.items() if name in wanted]
    return "\r\n".join(texts).encode()


# -- Pub/Sub


def _subscribe(client: SentinelClient, args: Args) -> Reply:
    kind, names = args[0].lower(), args[1:]
    is_pattern = kind == b"psubscribe"
    subscribed = client.patterns if is_pattern else client.channels
    if client.subscriptions + len(set(names) - subscribed.keys()) > SUBSCRIPTIONS_MAX:
        raise errors.generic(f"at most {SUBSCRIPTIONS_MAX} subscriptions are allowed on the Sentinel port")
    if max(map(len, names)) > CHANNEL_BYTES_MAX:
        raise errors.generic(f"a channel or pattern may have at most {CHANNEL_BYTES_MAX} bytes")
    confirmations: list[list[Reply]] = []
    for name in names:
        subscribed[name] = [each for each in CHANNELS if (matches(name, each) if is_pattern else name == each)]
        confirmations.append([kind, name, client.subscriptions])
    return client.pushed(confirmations)


def _unsubscribe(client: SentinelClient, args: Args) -> Reply:
    kind = args[0].lower()
    subscribed = client.patterns if kind == b"punsubscribe" else client.channels
    confirmations: list[list[Reply]] = []
    for name in args[1:] or list(subscribed):
        subscribed.pop(name, None)
        confirmations.append([kind, name, client.subscriptions])
    return client.pushed(confirmations or [[kind, None, client.subscriptions]])


# -- SENTINEL


def _master_address(client: SentinelClient, args: Args) -> Reply:
    address = client.records.master_address(client.session) if args[2] == client.records.name else None
    return NULL_ARRAY if address is None else [address.host.encode(), b"%d" % address.port]


def _master(records: SentinelRecords, session: Session) -> Reply:
    # node-redis asks the next sentinel only after an error. It would wait for a master that is flagged as down.
    if records.master is None and records.sentinel_records(session):
        raise RespError("IDONTKNOW this node is not ready and cannot name the master; ask another Sentinel port")
    return records.master_record(session)


def _check_quorum(records: SentinelRecords, _session: Session) -> Reply:
    """Succeeds while this node can name a master. That takes a majority of each shard, and no vote of Sentinels."""
    usable = f"{records.usable_sentinels} usable Sentinels."
    if records.master is None:
        raise RespError(f"NOQUORUM {usable} This node is not ready and cannot name the master; run `respkv status`")
    return Simple(f"OK {usable} Quorum and failover authorization can be reached".encode())


def _failover(client: SentinelClient, args: Args) -> Reply:
    _check_name(client, args)
    client.fail_over()
    return OK


def _config(client: SentinelClient, args: Args) -> Reply:
    if args[2].upper() != b"GET":
        raise errors.generic("only SENTINEL CONFIG GET is supported; change the options of the node instead")
    settings = client.records.settings(client.session)
    return {name: value for name, value in settings.items() if any(matches(each.lower(), name) for each in args[3:])}


def _check_name(client: SentinelClient, args: Args) -> None:
    if args[2] != client.records.name:
        raise errors.generic("No such master with that name")


def _by_name(describe: Callable[[SentinelRecords, Session], Reply]) -> Callable[[SentinelClient, Args], Reply]:
    """Returns the handler of a subcommand that takes the master name and fails for any other name."""

    def run(client: SentinelClient, args: Args) -> Reply:
        _check_name(client, args)
        return describe(client.records, client.session)

    return run


class _Command(NamedTuple):
    arity: int  # includes the command name; -2 means "at least 2"
    run: Callable[[SentinelClient, Args], Reply]


_COMMANDS: Final = {
    "auth": _Command(-2, _auth),
    "hello": _Command(-1, _hello),
    "info": _Command(-1, _info),
    "ping": _Command(-1, _ping),
    "quit": _Command(-1, _quit),
    "role": _Command(1, lambda client, _: [b"sentinel", [client.records.name]]),
    "subscribe": _Command(-2, _subscribe),
    "psubscribe": _Command(-2, _subscribe),
    "unsubscribe": _Command(-1, _unsubscribe),
    "punsubscribe": _Command(-1, _unsubscribe),
}

_SUBCOMMANDS: Final = {
    "client": {
        "getname": _Command(2, lambda client, _: client.session.name or None),
        "id": _Command(2, lambda client, _: client.session.id),
        "no-evict": _Command(3, _key_option),
        "no-touch": _Command(3, _key_option),
        "setinfo": _Command(4, lambda _client, _args: OK),  # there is no CLIENT LIST that could show the values
        "setname": _Command(3, _set_name),
        "tracking": _Command(-3, _key_option),
    },
    "sentinel": {
        "ckquorum": _Command(3, _by_name(_check_quorum)),
        "config": _Command(-4, _config),
        "failover": _Command(3, _failover),
        "get-master-addr-by-name": _Command(3, _master_address),
        "help": _Command(2, lambda _client, _args: [Simple(line) for line in _HELP]),
        "master": _Command(3, _by_name(_master)),
        "masters": _Command(2, lambda client, _: [client.records.master_record(client.session)]),
        "myid": _Command(2, lambda client, _: client.records.own_id.encode()),
        "replicas": _Command(3, _by_name(SentinelRecords.replica_records)),
        "sentinels": _Command(3, _by_name(SentinelRecords.sentinel_records)),
        "slaves": _Command(3, _by_name(SentinelRecords.replica_records)),
    },
}


def _resolve(args: Args) -> tuple[str, _Command]:
    """Returns a command's full lower-case name and its table entry. Raises RespError for a wrong name or arity."""
    name = args[0].lower().decode("latin-1")
    if name in _SUBCOMMANDS:
        if len(args) < 2:
            raise errors.arity(name)
        subcommand = args[1].lower().decode("latin-1")
        command = _SUBCOMMANDS[name].get(subcommand)
        if command is None:
            raise errors.unknown_subcommand(args[0], args[1])
        name = f"{name}|{subcommand}"
    elif (command := _COMMANDS.get(name)) is None:
        raise errors.unknown_command(args)
    if len(args) != command.arity and not len(args) >= -command.arity > 0:
        raise errors.arity(name)
    return name, command
