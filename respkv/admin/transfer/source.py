"""Queries a running source for its masters and the state of single keys.

It uses ordinary client connections, not the replication link.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import hiredis

from respkv.admin.client import Address, ClientError, parse_info
from respkv.admin.transfer.pipeline import Pipeline, ReadingPipeline, checked
from respkv.keyspace.rdb import with_known_version
from respkv.replies.errors import is_unknown_command

RIGHTS: Final = (
    "+psync +replconf +info +multi +exec +select +dump +pexpiretime +asking +cluster|slots +cluster|nodes %R~*"
)
"""The ACL rules that an import needs at the source to replicate its writes. The manual lists the same rules."""
START_AGAIN: Final = "start again with an empty target, without keys or functions"
RESOLVE_CONFLICT: Final = (
    "it is unchanged there; rename it on one side and start again, or start again with --replace to overwrite it"
)
_UNUSABLE: Final = frozenset(("fail", "noaddr", "handshake"))


class CannotContinue(ClientError):
    """The target has missed writes of the source. The message ends with the `remedy`."""

    def __init__(self, problem: str, code: str = "", remedy: str = START_AGAIN) -> None:
        super().__init__(f"{problem}; {remedy}", code)


class Redirect(NamedTuple):
    """A MOVED or ASK redirection to the master at `address`. `asking` is true for ASK."""

    address: Address
    asking: bool


class KeyState(NamedTuple):
    """The state of one key name in all databases of a source server, read atomically at replication `offset`.

    `values` has, for each database, the expiry (Unix time in ms, 0 for none) and the DUMP payload (None if absent).
    """

    replication_id: bytes
    offset: int
    is_replica: bool
    values: dict[int, tuple[int, bytes | None]]


def is_cluster(address: Address) -> bool:
    with Pipeline(address) as server:
        info, hello = server.ask([("INFO", "cluster"), ("HELLO", 2)])  # no ACL rule can deny HELLO
    if isinstance(info, bytes):
        return b"cluster_enabled:1" in info
    checked(hello if isinstance(hello, list) else info)
    return bool(hello[hello.index(b"mode") + 1] == b"cluster")


def slot_owners(address: Address) -> list[Address]:
    """The masters of a Redis Cluster that own slots."""
    with Pipeline(address) as server:
        slots = server.call("CLUSTER", "SLOTS")
    found = {((host or b"").decode() or address.host, port) for _, _, (host, port, *_), *_ in slots}
    return [_announced(address, host, port) for host, port in sorted(found)]


def _announced(server: Address, host: str, port: int) -> Address:
    """Returns an address that `server` has named. An empty `host` means that of `server`."""
    return replace(server, host=host or server.host, port=port, announced_by=server.announced_by or str(server))


class _Node(NamedTuple):
    id: str
    address: Address
    flags: frozenset[str]
    slots: list[str]


def _nodes(address: Address) -> list[_Node]:
    with Pipeline(address) as server:
        lines = [line.split() for line in server.text("CLUSTER", "NODES").splitlines()]
    found = []
    for node_id, endpoint, flags, *rest in lines:
        host, _, port = endpoint.partition("@")[0].rpartition(":")
        node = _announced(address, host, int(port))
        found.append(_Node(node_id, node, frozenset(flags.split(",")), rest[5:]))
    return found


def cluster_masters(address: Address) -> dict[str, Address]:
    """All masters of a Redis Cluster by node ID. Those without slots are included, as they may be receiving keys."""
    found = {node.id: node.address for node in _nodes(address) if "master" in node.flags and not node.flags & _UNUSABLE}
    with Pipeline(address) as server:
        for _, _, (host, port, node_id, *_), *_ in server.call("CLUSTER", "SLOTS"):  # the endpoints meant for clients
            found[node_id.decode()] = _announced(address, (host or b"").decode(), port)
    return dict(sorted(found.items(), key=lambda item: (item[1].host, item[1].port)))


def check_masters(masters: dict[str, Address]) -> None:
    """Raises ClientError if a node that is not in `masters` owns a slot or is importing one."""
    for address in masters.values():
        nodes = _nodes(address)
        receiving = {slot.partition("->-")[2].rstrip("]") for node in nodes for slot in node.slots}
        for node in nodes:
            if node.id not in masters and (node.slots or node.id in receiving):
                raise unknown_master(node.address)


def unknown_master(address: Address) -> CannotContinue:
    return CannotContinue(
        f"{address} became a master of the source after the import began, so its writes are missing", "TOPOLOGY"
    )


def key_positions(address: Address, name: bytes) -> slice:
    """The keys among the words of the source's command `name`; none if they vary, or if the source does not tell."""
    with ReadingPipeline(address) as server:
        reply = server.ask([("COMMAND", "INFO", name)])[0]
    match reply:
        case [[_, _, [*flags], int(first), int(last), int(step), *_]] if first and b"movablekeys" not in flags:
            return slice(first, last + 1 or None, step)
    return slice(0)


def read_keys(
    address: Address, keys: Sequence[tuple[bytes, bool]], databases: Sequence[int]
) -> list[KeyState | Redirect]:
    """Reads each key in all `databases`, and the server's replication offset in the same transaction.

    `keys` holds `(key, asking)` pairs; with `asking`, the read is preceded by ASKING.
    """
    with Pipeline(address) as server:
        has_expiretime = not is_unknown_command(server.ask([("PEXPIRETIME", keys[0][0])])[0])  # Redis 7.0
        requests = [_request(key, databases, asking=asking, has_expiretime=has_expiretime) for key, asking in keys]
        server.send_all([command for request in requests for command in request])
        return [_state(address, server.replies(len(request)), databases) for request in requests]


def _request(key: bytes, databases: Sequence[int], *, asking: bool, has_expiretime: bool) -> list[Sequence[Any]]:
    commands: list[Sequence[Any]] = [("ASKING",)] if asking else []
    commands += ("MULTI",), ("INFO", "replication")
    for database in databases:
        commands += [("SELECT", database)] if list(databases) != [0] else []
        commands += [("DUMP", key), ("PEXPIRETIME" if has_expiretime else "PTTL", key)]
    return [*commands, *([] if has_expiretime else [("TIME",)]), ("EXEC",)]


def _state(address: Address, replies: list[Any], databases: Sequence[int]) -> KeyState | Redirect:
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError) and (found := re.match(r"(MOVED|ASK) \d+ (.*):(\d+)$", str(reply))):
            return Redirect(replace(address, host=found[2] or address.host, port=int(found[3])), found[1] == "ASK")
        checked(reply)
    text, *results = (checked(result) for result in replies[-1] if result != b"OK")
    info, base_ms = parse_info(text.decode()), 0
    if len(results) % 2:
        seconds, microseconds = results.pop()
        base_ms = int(seconds) * 1000 + int(microseconds) // 1000
    values = {
        database: (
            base_ms + expiry if expiry >= 0 else 0,
            None if expiry == -2 else payload and with_known_version(payload),
        )
        for database, payload, expiry in zip(databases, results[::2], results[1::2], strict=True)
    }
    return KeyState(info["master_replid"].encode(), int(info["master_repl_offset"]), info["role"] != "master", values)
