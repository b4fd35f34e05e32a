"""The *floor*: a server that does the least that any Python server must do for GET and a durable INCR.

It has uvloop, hiredis, one dictionary and one fdatasync per loop iteration. It has no replication, expiration, access
control or recovery, and does not check its arguments. Usage: `python -m tests.bench.floor PORT LOG_FILE`.
"""

import asyncio
import os
import sys

import hiredis
import uvloop

PREALLOCATED_BYTES = 128 << 20


class Store:
    """The keys, and the writes and replies that wait for the next sync."""

    def __init__(self, path: str) -> None:
        self.values: dict[bytes, bytes] = {}
        self.records: list[bytes] = []
        self.replies: list[tuple[asyncio.WriteTransport, bytes]] = []
        self._loop = asyncio.get_running_loop()
        self._log = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        # As in respkv's data files: a sync is cheaper if the file's size does not change.
        os.posix_fallocate(self._log, 0, PREALLOCATED_BYTES)

    def put(self, key: bytes, value: bytes) -> None:
        if not self.records:
            self._loop.call_soon(self._sync)
        self.values[key] = value
        self.records.append(b"%b %b\n" % (key, value))

    def _sync(self) -> None:
        os.write(self._log, b"".join(self.records))
        os.fdatasync(self._log)
        for transport, reply in self.replies:
            transport.write(reply)
        self.records.clear()
        self.replies.clear()


class Connection(asyncio.Protocol):
    """A client. SET loads the data set, and PING shows that the server is ready."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._reader = hiredis.Reader()

    def connection_made(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        store, reader = self._store, self._reader
        reader.feed(data)
        while command := reader.gets():
            name = command[0]
            if name == b"GET":
                value = store.values.get(command[1])
                reply = b"$-1\r\n" if value is None else b"$%d\r\n%b\r\n" % (len(value), value)
            elif name == b"INCR":
                value = b"%d" % (int(store.values.get(command[1], 0)) + 1)
                store.put(command[1], value)
                reply = b":%b\r\n" % value
            elif name == b"SET":
                store.put(command[1], command[2])
                reply = b"+OK\r\n"
            else:
                reply = b"+PONG\r\n" if name == b"PING" else b"-ERR unknown command\r\n"
            if store.records:  # a read waits too, because it may have seen a write that is not synced yet
                store.replies.append((self._transport, reply))
            else:
                self._transport.write(reply)


async def serve(port: int, path: str) -> None:
    store = Store(path)
    server = await asyncio.get_running_loop().create_server(lambda: Connection(store), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), sys.argv[2]))
