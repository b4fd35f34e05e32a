"""A minimal client for the harness's control commands, one connection per command. The load comes from load.c.

Only scalar replies are converted; an aggregate reply is returned as hiredis built it.
"""

import socket
import time
from collections.abc import Iterable, Sequence
from itertools import islice

import hiredis

from respkv.admin.client_name import CLIENT_NAME

HOST = "127.0.0.1"
READ_BYTES = 1 << 16
KEYS_PER_BATCH = 1000
COMMANDS_PER_BATCH = 50

Command = Sequence[bytes | str | int | float]


class ServerError(Exception):
    """The server could not be reached in time, hung up, or answered with an error."""


def ask(port: int, *args: str, timeout_s: float = 5.0) -> object:
    """Sends one command and returns its reply, with text as str. Raises ServerError."""
    try:
        with socket.create_connection((HOST, port), timeout=timeout_s) as sock:
            if args[0] == "CLUSTER":  # the standalone port answers only respkv's tools
                sock.sendall(_pack("CLIENT", "SETNAME", CLIENT_NAME))
                _read_reply(sock)
            sock.sendall(_pack(*args))
            return _read_reply(sock)
    except OSError as error:
        raise ServerError(f"port {port}: {error}") from error


def ask_info(port: int, section: str) -> dict[str, str]:
    """Returns the fields of `INFO section` in the server's order."""
    lines = str(ask(port, "INFO", section)).splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line and not line.startswith("#"))


def log_entries(port: int) -> int:
    """Returns the sum of the last log indexes of a node's replicas."""
    return sum(int(fields(line).get("last", 0)) for line in ask_info(port, "raft").values())


def fill_keys(port: int, numbers: Sequence[int], value_bytes: int, prefix: str = "key:") -> None:
    """Sets the keys with these numbers, using load.c's key names. Raises ServerError."""
    value = "x" * value_bytes
    try:
        with socket.create_connection((HOST, port), timeout=30) as sock:
            for begin in range(0, len(numbers), KEYS_PER_BATCH):
                keys = numbers[begin : begin + KEYS_PER_BATCH]
                sock.sendall(b"".join(_pack("SET", f"{prefix}{key:012d}", value) for key in keys))
                _read_replies(sock, len(keys))
    except OSError as error:
        raise ServerError(f"port {port}: {error}") from error


def pipeline(port: int, commands: Iterable[Command]) -> None:
    """Sends commands, `COMMANDS_PER_BATCH` at a time, and reads their replies. Raises ServerError."""
    rest = iter(commands)
    try:
        with socket.create_connection((HOST, port), timeout=60) as sock:
            while batch := list(islice(rest, COMMANDS_PER_BATCH)):
                sock.sendall(b"".join(map(hiredis.pack_command, map(tuple, batch))))
                _read_replies(sock, len(batch))
    except OSError as error:
        raise ServerError(f"port {port}: {error}") from error


def round_trips(port: int, commands: Iterable[Command]) -> list[tuple[object, float]]:
    """Sends commands one at a time, and returns each reply with the seconds that it took. Raises ServerError."""
    results = []
    try:
        with socket.create_connection((HOST, port), timeout=60) as sock:
            for packed in map(hiredis.pack_command, map(tuple, commands)):
                sent_at = time.perf_counter()
                sock.sendall(packed)
                results.append((_read_reply(sock), time.perf_counter() - sent_at))
    except OSError as error:
        raise ServerError(f"port {port}: {error}") from error
    return results


def check(reply: object) -> None:
    """Raises ServerError if a reply that hiredis has parsed is an error or contains one."""
    if isinstance(reply, Exception):
        raise ServerError(f"error reply: {reply}")
    for item in reply if isinstance(reply, list) else ():
        if not isinstance(item, bytes):
            check(item)


def fields(text: str) -> dict[str, str]:
    """`role=leader,term=3` as a dict."""
    return dict(_pairs(text.split(",")))


def _pack(*args: str) -> bytes:
    """The command as RESP; hiredis.pack_command has no usable type."""
    parts = [arg.encode() for arg in args]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


def _pairs(items: Iterable[str]) -> Iterable[tuple[str, str]]:
    for item in items:
        name, _, value = item.partition("=")
        yield name, value


def _read_reply(sock: socket.socket) -> object:
    return _read_replies(sock, 1)[0]


def _read_replies(sock: socket.socket, count: int) -> list[object]:
    reader = hiredis.Reader(encoding="utf-8", errors="replace")
    replies: list[object] = []
    while len(replies) < count:
        # False is hiredis's "need more bytes"; no RESP2 reply is a bool.
        reply = reader.gets()
        if reply is False:
            data = sock.recv(READ_BYTES)
            if not data:
                raise ServerError("the server closed the connection")
            reader.feed(data)
        elif isinstance(reply, hiredis.ReplyError):
            raise ServerError(str(reply))
        else:
            replies.append(reply)
    return replies
