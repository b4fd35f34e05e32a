"""A stub node for CLI tests. It reads a configuration, replies to PING, INFO and CLUSTER, and stores nothing.

Usage: python fake_node.py CONFIG

If the file DIR/plain exists, INFO omits the node's identity, as Redis would. Each shard is led by its preferred leader
unless a line "<shard> <node>" in DIR/../leaders overrides it.
"""

from __future__ import annotations

import os
import signal
import socket
import socketserver
import sys
import threading
from pathlib import Path
from typing import Any

import hiredis

from respkv.admin.client_name import RESERVE_CLAIM
from respkv.cluster.map import NEWEST_VERSION
from respkv.cluster.topology import Node, Topology
from respkv.config import Config, load
from respkv.control.status import ClusterStatus, MemberStatus, ShardStatus
from respkv.control.status_info import to_info

CONFIG: Config
TOPOLOGY: Topology


def leaders() -> dict[int, str]:
    found = {shard.id: shard.replicas[0] for shard in TOPOLOGY.shards}
    file = CONFIG.dir.parent / "leaders"
    if file.exists():
        for line in file.read_text().splitlines():
            shard, node = line.split()
            found[int(shard)] = node
    return found


def member(node: Node) -> MemberStatus:
    with socket.socket() as probe:
        is_alive = probe.connect_ex((node.host, node.port)) == 0
    return MemberStatus(
        id=node.id,
        address=node.address,
        host=node.host,
        port=node.port,
        cluster_port=node.port,
        peer_port=node.peer_port,
        tls_port=0,
        zone=node.id,
        version=NEWEST_VERSION if is_alive else None,
        is_alive=is_alive,
        since_ms=0,
    )


def membership() -> ClusterStatus:
    shards = (
        ShardStatus(
            id=each.id,
            leader=leaders()[each.id],
            replicas=each.replicas,
            voters=each.replicas,
            non_voters=(),
            slots=TOPOLOGY.slot_count(each.id),
        )
        for each in TOPOLOGY.shards
    )
    return ClusterStatus(
        node=CONFIG.node,
        revision=1,
        epoch=TOPOLOGY.epoch,
        version=NEWEST_VERSION,
        nodes=tuple(map(member, TOPOLOGY.nodes)),
        removed=(),
        shards=tuple(shards),
        change=None,
        last_change=None,
        warnings=(),
    )


def info() -> str:
    lines = [f"node:{CONFIG.node}", f"cluster_id:{CONFIG.cluster.id}", f"run_id:{os.getpid()}"]
    lines += [f"tcp_port:{CONFIG.port}", "connected_clients:1", f"epoch:{TOPOLOGY.epoch}"]
    lines += [f"{name}:{value}" for name, value in to_info(membership()).items()]
    for shard in TOPOLOGY.shards_of(CONFIG.node):
        leader = leaders()[shard.id]
        role = "leader" if leader == CONFIG.node else "follower"
        line = f"shard{shard.id}:role={role},term=3,leader={leader},commit=91,applied=91,keys=5,bytes=2048"
        followers = [name for name in shard.replicas if name != leader] if role == "leader" else []
        lines.append(",".join([line, *(f"lag_{name}=1" for name in followers)]))
    return "# Raft\r\n" + "\r\n".join(lines) + "\r\n"


def answer(args: list[bytes]) -> bytes:
    command = b" ".join(args[:2]).upper()
    if command == b"PING":
        return b"+PONG\r\n"
    if command.startswith(b"INFO"):
        return bulk("" if (CONFIG.dir / "plain").exists() else info())
    if command == b"CLUSTER NODES":
        rows = [
            f"{TOPOLOGY.redis_id(n.id)} {n.host}:{n.port}@{n.peer_port},{n.id} "
            f"{'myself,' * (n.id == CONFIG.node)}master - 0 0 1 connected"
            for n in TOPOLOGY.nodes
        ]
        return bulk("\n".join(rows) + "\n")
    if command == b"CLUSTER SHARDS":
        return array([array_of_shard(shard.id) for shard in TOPOLOGY.shards])
    return b"-ERR unknown command\r\n"


def array_of_shard(shard: int) -> bytes:
    node = TOPOLOGY.node(leaders()[shard])
    described = array([bulk("ip"), bulk(node.host), bulk("port"), b":%d\r\n" % node.port, bulk("role"), bulk("master")])
    slots = [b":%d\r\n" % slot for pair in TOPOLOGY.ranges(shard) for slot in pair]
    return array([bulk("slots"), array(slots), bulk("nodes"), array([described])])


def bulk(text: str) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(text.encode()), text.encode())


def array(items: list[bytes]) -> bytes:
    return b"*%d\r\n" % len(items) + b"".join(items)


class Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        reader = hiredis.Reader()
        authenticated = not CONFIG.requirepass
        while data := self.request.recv(4096):
            reader.feed(data.removeprefix(RESERVE_CLAIM))
            while (args := reader.gets()) is not False:
                if args[0].upper() == b"AUTH":
                    authenticated = args[1].decode() == CONFIG.requirepass
                    reply = b"+OK\r\n" if authenticated else b"-WRONGPASS invalid password\r\n"
                else:
                    reply = answer(args) if authenticated else b"-NOAUTH Authentication required.\r\n"
                self.request.sendall(reply)


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


def main() -> None:
    global CONFIG, TOPOLOGY
    CONFIG = load(Path(sys.argv[1]))
    TOPOLOGY = Topology.from_config(CONFIG)
    if (CONFIG.dir / "broken").exists():
        sys.exit("it is broken")
    server = Server((CONFIG.bind, CONFIG.port), Handler)
    pid = CONFIG.dir / "respkv.pid"
    pid.write_text(f"{os.getpid()}\n")

    def stop(_number: int, _frame: Any) -> None:
        if not (CONFIG.dir / "stubborn").exists():
            threading.Thread(target=server.shutdown).start()

    signal.signal(signal.SIGTERM, stop)
    server.serve_forever()
    pid.unlink()


if __name__ == "__main__":
    main()
