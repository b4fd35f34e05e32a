"""A test network between nodes that can be slowed down or partitioned in one or both directions.

`Mesh` needs no privileges. Each node listens for peers on a private port (RESPKV_PEER_PORT), and a proxy listens on the
port in the cluster map. The dialing node is identified by its socket in /proc. A cut direction buffers data, as TCP
does, and delivers it after healing. Neither a close nor a new connection crosses a cut.

`Namespaces` uses the kernel instead, with one network namespace per node on a bridge. A cut is a neighbor entry with an
unreachable address, so packets are dropped silently. It requires root in private namespaces; see
`tests.crash.harness.isolated`.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import subprocess
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import uvloop

from tests.support.cluster import PEER_PORT_OFFSET, TLS_PORT_OFFSET, NodeProcess

REAL_PORT_OFFSET = PEER_PORT_OFFSET + TLS_PORT_OFFSET  # `free_ports` reserves this port, and no listener uses it
READ_BYTES = 1 << 16
QUEUED_MAX = 128
BRIDGE_NET = "10.77.0"
NOWHERE = "02:00:00:00:00:01"


class Network(Protocol):
    """The operations that a fault can perform on the links between nodes."""

    def cut(self, source: NodeProcess, target: NodeProcess) -> None:
        """Blocks all traffic from `source` to `target`."""

    def slow(self, delay_ms: float, bytes_per_s: float = 0) -> bool:
        """Adds `delay_ms` to every link and limits it to `bytes_per_s` (0: no limit). Returns False if unsupported."""

    def heal(self) -> None:
        """Removes all cuts and slowdowns."""

    def close(self) -> None: ...


def separate(network: Network, groups: Sequence[Iterable[NodeProcess]]) -> None:
    """Cuts all links between nodes of different groups, in both directions."""
    for one, other in itertools.permutations(map(list, groups), 2):
        for source, target in itertools.product(one, other):
            network.cut(source, target)


class _Direction:
    """One direction of the link between two nodes."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.open.set()


class Mesh:
    """Proxies between the nodes, running in their own thread. Create it before the nodes start."""

    def __init__(self, nodes: Sequence[NodeProcess]) -> None:
        self._nodes: dict[str, NodeProcess] = {}
        self._directions: dict[tuple[str, str], _Direction] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._delay_s = 0.0
        self._bytes_per_s = 0.0
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="mesh", daemon=True)
        self._thread.start()
        for node in nodes:
            self.add(node)

    def add(self, node: NodeProcess) -> None:
        """Puts a proxy in front of a stopped node."""
        asyncio.run_coroutine_threadsafe(self._listen(node), self._loop).result(10)

    def remove(self, node: NodeProcess) -> None:
        """Removes the proxy of a stopped node, if it has one, so that the node listens on its own peer port."""

        async def stop_listening() -> None:
            self._servers.pop(node.name).close()

        if node.name in self._servers:
            asyncio.run_coroutine_threadsafe(stop_listening(), self._loop).result(10)
            del node.options["PEER_PORT"]

    def cut(self, source: NodeProcess, target: NodeProcess) -> None:
        self._loop.call_soon_threadsafe(self._directions[source.name, target.name].open.clear)

    def slow(self, delay_ms: float, bytes_per_s: float = 0) -> bool:
        self._delay_s, self._bytes_per_s = delay_ms / 1000, bytes_per_s
        return True

    def heal(self) -> None:
        self._delay_s = self._bytes_per_s = 0.0
        for direction in self._directions.values():
            self._loop.call_soon_threadsafe(direction.open.set)

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    # -- inside the thread

    async def _listen(self, node: NodeProcess) -> None:
        for other in self._nodes:
            self._directions |= {(node.name, other): _Direction(), (other, node.name): _Direction()}
        self._nodes[node.name] = node
        node.options["PEER_PORT"] = str(node.port + REAL_PORT_OFFSET)
        self._servers[node.name] = await asyncio.start_server(self._acceptor(node), node.host, node.peer_port)

    async def _shut_down(self) -> None:
        for server in self._servers.values():
            server.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _acceptor(self, target: NodeProcess):  # type: ignore[no-untyped-def]
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                await self._serve(target, reader, writer)
            except (OSError, asyncio.CancelledError):
                pass
            finally:
                writer.close()
                self._tasks.discard(task)

        return accept

    async def _serve(self, target: NodeProcess, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = self._owner(writer.get_extra_info("peername")[1], target.peer_port)
        if source is None:
            return
        there, back = self._directions[source, target.name], self._directions[target.name, source]
        await there.open.wait()
        await back.open.wait()
        far_reader, far_writer = await asyncio.open_connection(target.host, target.port + REAL_PORT_OFFSET)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._forward(reader, far_writer, there))
                group.create_task(self._forward(far_reader, writer, back))
        except* (OSError, RuntimeError):  # uvloop raises RuntimeError if the other direction closed the transport
            pass
        finally:
            far_writer.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: _Direction) -> None:
        """Forwards bytes in one direction, delaying or holding them as configured. EOF on one side closes the other."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(QUEUED_MAX)
        fetching = asyncio.create_task(self._fetch(reader, queue))
        try:
            while True:
                due, data = await queue.get()
                wait = due - self._loop.time()
                if wait > 0:
                    await asyncio.sleep(wait)
                await direction.open.wait()
                if not data:
                    raise ConnectionResetError
                if writer.transport.is_closing():
                    raise ConnectionResetError
                writer.write(data)
                await writer.drain()
                if self._bytes_per_s:
                    await asyncio.sleep(len(data) / self._bytes_per_s)
        finally:
            fetching.cancel()

    async def _fetch(self, reader: asyncio.StreamReader, queue: asyncio.Queue[tuple[float, bytes]]) -> None:
        while True:
            try:
                data = await reader.read(READ_BYTES)
            except OSError:
                data = b""
            await queue.put((self._loop.time() + self._delay_s, data))
            if not data:
                return

    def _owner(self, port: int, target_port: int) -> str | None:
        """Returns the node whose process owns the connection from local `port`, or None if it is already closed."""
        pattern = f":{port:04X} [0-9A-F]+:{target_port:04X} "
        inode = None
        for line in Path("/proc/net/tcp").read_text().splitlines():
            if re.search(pattern, line):
                inode = f"socket:[{line.split()[9]}]"
        for name, node in self._nodes.items():
            if node.running and inode is not None and _holds(node.pid, inode):
                return name
        return None


def _holds(pid: int, socket: str) -> bool:
    with suppress(OSError):  # the process has exited
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # the descriptor was closed
                if str(link.readlink()) == socket:
                    return True
    return False


class Namespaces:
    """A network namespace per node, all on one bridge, on which this process has an address, too."""

    def __init__(self, nodes: Sequence[NodeProcess]) -> None:
        self._cuts: set[tuple[str, str]] = set()
        self._names = [node.name for node in nodes]
        ip("link", "add", "respkv0", "type", "bridge")
        ip("addr", "add", f"{BRIDGE_NET}.254/24", "dev", "respkv0")
        ip("link", "set", "respkv0", "up")
        for node in nodes:
            name = node.name
            ip("netns", "add", name)
            ip("link", "add", f"v-{name}", "type", "veth", "peer", "name", "eth0", "netns", name)
            ip("link", "set", f"v-{name}", "master", "respkv0", "up")
            ip("-n", name, "addr", "add", f"{node.host}/24", "dev", "eth0")
            ip("-n", name, "link", "set", "lo", "up")
            ip("-n", name, "link", "set", "eth0", "up")
            node.prefix = ["ip", "netns", "exec", name]

    @staticmethod
    def hosts(count: int) -> list[str]:
        return [f"{BRIDGE_NET}.{number + 1}" for number in range(count)]

    def cut(self, source: NodeProcess, target: NodeProcess) -> None:
        entry = ("neigh", "replace", target.host, "lladdr", NOWHERE, "dev", "eth0", "nud", "permanent")
        ip("-n", source.name, *entry)
        self._cuts.add((source.name, target.host))

    def slow(self, delay_ms: float, bytes_per_s: float = 0) -> bool:
        """Slows the links down, if the kernel has netem."""
        return False

    def heal(self) -> None:
        for name, host in self._cuts:
            ip("-n", name, "neigh", "del", host, "dev", "eth0")
        self._cuts.clear()

    def close(self) -> None:
        """Removes the namespaces and the bridge so that their names can be reused. The nodes must be stopped."""
        for name in self._names:
            ip("link", "del", f"v-{name}")
            ip("netns", "del", name)
        ip("link", "del", "respkv0")


def ip(*args: str) -> None:
    done = subprocess.run(["ip", *args], capture_output=True, text=True, timeout=20)
    assert done.returncode == 0, f"ip {' '.join(args)}: {done.stderr}"
