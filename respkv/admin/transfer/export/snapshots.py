"""Takes snapshots of a cluster's shards with the BACKUP command, and reads their files."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any, Final, TypeVar

import msgspec

from respkv.admin.client import Address, ClientError
from respkv.admin.overview import NodeStatus, find_leaders, gather, own_address
from respkv.admin.transfer.pipeline import Pipeline
from respkv.shard.protocol.backup import SnapshotInfo
from respkv.storage.errors import Damaged

T = TypeVar("T")

_CHUNK_BYTES: Final = 256 << 10
_PIPELINED_CHUNKS: Final = 4
_LEADER_TIMEOUT_S: Final = 10.0  # how long a shard may be without a leader


class Leaders:
    """Finds each shard's leader by asking any known node.

    Attributes:
        slot_counts: the number of slots of each shard, as of the last `find`; None if a change is moving slots.
    """

    def __init__(self, *nodes: Address) -> None:
        self.slot_counts: dict[int, int] | None = {}
        self._nodes = list(nodes)
        self._addresses: dict[str, Address] = {}

    def address_of(self, node: str) -> Address:
        """Returns the address that the last `find` saw for the node with this name. Raises ClientError."""
        if node not in self._addresses:
            raise ClientError(f"the address of node {node} is unknown; check it with `respkv status`")
        return self._addresses[node]

    def find(self) -> dict[int, Address]:
        """Returns the leader of each shard that owns slots. Raises ClientError.

        It waits up to `_LEADER_TIMEOUT_S` for an election.
        """
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while True:
            for endpoint in tuple(self._nodes):
                try:
                    return self._ask(endpoint)
                except ClientError as error:
                    if time.monotonic() > deadline or error.code:
                        raise
            time.sleep(_LEADER_TIMEOUT_S / 100)

    def _ask(self, first: Address) -> dict[int, Address]:
        nodes = gather(first)
        if nodes[0].error:
            raise ClientError(nodes[0].error, nodes[0].reason if nodes[0].refuses else "")
        leaders = find_leaders(nodes)
        if not leaders:
            raise ClientError("the server is not a respkv node; check --url", "ERR")
        views = filter(None, (node.membership for node in nodes))
        if (newest := max(views, key=lambda view: view.revision, default=None)) is not None:
            counts = {shard.id: shard.slots for shard in newest.shards if shard.slots}
            leaders = {shard: leaders.get(shard) for shard in counts}
            _check_reachable(nodes, {shard.leader for shard in newest.shards if leaders.get(shard.id, "") is None})
            self.slot_counts = None if newest.change is not None and newest.change.slots else counts
        if None in leaders.values():
            raise ClientError("a shard has no leader; `respkv status` shows which nodes to start")
        found = {node.node: own_address(node, first) for node in nodes}
        self._addresses = found
        self._nodes = list(dict.fromkeys((*self._nodes, *found.values())))
        return {shard: found[name] for shard, name in leaders.items() if name is not None}


def _check_reachable(nodes: list[NodeStatus], leaders: set[str | None]) -> None:
    """Raises ClientError if one of `leaders` is connected to the first of `nodes`, but could not be queried."""
    members = nodes[0].membership.nodes if nodes[0].membership is not None else ()
    connected = leaders & {member.id for member in members if member.is_alive}
    if node := next((node for node in nodes if node.error and node.node in connected), None):
        raise ClientError(f"a shard's data is read from its leader, and {node.node} cannot be queried: {node.reason}")


class CutRefused(ClientError):
    """BACKUP CUT has failed."""


def decode_reply(reply: Any, kind: type[T]) -> T:
    """Decodes the MessagePack reply to a BACKUP subcommand. Raises ClientError."""
    try:
        return msgspec.msgpack.decode(reply, type=kind)
    except (TypeError, msgspec.DecodeError) as error:
        raise ClientError(f"unexpected reply to BACKUP ({error}); use the tools of the node's release") from None


class RemoteSnapshot:
    """A snapshot of the data files of `shard`, which a server keeps for the connection `node` until it closes.

    `opening` is the BACKUP subcommand that obtains it: BEGIN takes a new snapshot, and CLAIM takes over one that is
    part of a cut. The constructor and `read` raise ClientError.

    Attributes:
        files: the name and size of each file.
    """

    def __init__(self, shard: int, node: Pipeline, *opening: str) -> None:
        self.shard = shard
        self.node = node
        self.files: list[tuple[str, int]] = [(name.decode(), size) for name, size in node.call("BACKUP", *opening)]
        self.size_bytes = sum(size for _, size in self.files)

    def read(self, number: int) -> Iterator[bytes]:
        """Yields the contents of file `number` in parts of about a megabyte."""
        name, size = self.files[number]
        offsets = range(0, size, _CHUNK_BYTES)
        for start in range(0, len(offsets), _PIPELINED_CHUNKS):
            began_at = time.monotonic()
            reads = [("BACKUP", "READ", number, offset) for offset in offsets[start : start + _PIPELINED_CHUNKS]]
            part = b"".join(self.node.checked(reads))
            busy_s = time.monotonic() - began_at
            if len(part) != min(len(reads) * _CHUNK_BYTES, size - offsets[start]):
                raise ClientError(f"the file {name} of shard {self.shard} is truncated on its leader", "TRYAGAIN")
            yield part
            time.sleep(busy_s)  # leave the node idle at least half of the time

    def check_readable(self) -> None:
        """Raises ClientError if the node knows that the snapshot is corrupt, before other shards are read in vain."""
        if self.files:
            self.node.call("BACKUP", "READ", "0", str(self.files[0][1]))

    def describe(self) -> SnapshotInfo | None:
        """Returns the snapshot's metadata, or None if the user's ACL rules withhold it."""
        try:
            return decode_reply(self.node.call("BACKUP", "INFO"), SnapshotInfo)
        except ClientError as error:
            if error.code != "NOPERM":
                raise
            return None

    def verify_on_node(self) -> list[int] | None:
        """Lets the node verify the snapshot, and returns the CRC-32 of each file, or None if the user may not ask.

        A node that finds corruption begins its repair, and its error reply is raised.
        """
        while True:
            began_at = time.monotonic()
            try:
                checksums: list[int] | None = self.node.call("BACKUP", "VERIFY")
            except ClientError as error:
                if error.code == "NOPERM":
                    return None
                raise
            if checksums is not None:
                return checksums
            time.sleep(time.monotonic() - began_at)  # as in `read`

    def report(self, corruption: Damaged) -> ClientError:
        """Makes the node look for the corruption in a copy of the snapshot, and returns the error to raise."""
        remedy = "if that lasts, see `respkv status`"
        with suppress(ClientError):
            if self.verify_on_node() is None:
                remedy = "run `respkv verify`, and if that lasts, replace the shard's leader"
        return ClientError(f"shard {self.shard} has corrupt data ({corruption}); {remedy}", "TRYAGAIN")


def open_shard(
    leaders: Leaders, slot_counts: dict[int, int] | None, shard: int, connections: ExitStack
) -> list[RemoteSnapshot]:
    """Takes a snapshot of one shard. `slot_counts` is the distribution of slots when the export began.

    Snapshots that are not part of a cut would miss or repeat the keys of slots that move between them.
    """
    address = leaders.find().get(shard)
    if address is not None:
        snapshot = RemoteSnapshot(shard, connections.enter_context(Pipeline(address)), "BEGIN", str(shard))
        leaders.find()
        if slot_counts is not None and leaders.slot_counts == slot_counts:
            return [snapshot]
    raise ClientError("slots are being moved between shards; run the export again when that change has ended", "ERR")


def open_cut(leaders: Leaders, connections: ExitStack) -> list[RemoteSnapshot]:
    """Takes a cut, and binds each of its snapshots to a connection (BACKUP CLAIM).

    All are claimed at once, because a node soon releases a snapshot that no connection has claimed.
    """
    with Pipeline(leaders.find()[0]) as coordinator:
        try:
            cut = coordinator.call("BACKUP", "CUT")
        except ClientError as error:
            raise CutRefused(str(error), error.code) from None
    snapshots = []
    for name, token, shard in cut:
        node = connections.enter_context(Pipeline(leaders.address_of(name.decode())))
        snapshots.append(RemoteSnapshot(shard, node, "CLAIM", str(shard), str(token)))
    return snapshots
