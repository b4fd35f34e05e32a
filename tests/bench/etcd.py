"""A three-member etcd cluster as a peer, and the gRPC calls that load.c sends to it.

The members run with etcd's defaults, so a write is acknowledged once a majority has synced it. Only control requests
use the JSON gateway. The field numbers are those of `etcdserverpb/rpc.proto` in etcd's v3 API.
"""

import http.client
import json
import os
import shutil
import signal
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.bench.delayed_links import delaying
from tests.bench.peers import NODES, Target
from tests.bench.processes import PeerError, running, wait_until_ready
from tests.bench.wire import HOST, ServerError
from tests.support.cluster import free_ports

LEASE_ID = 1  # one lease, granted at startup, covers every lock
LEASE_TTL_S = 86_400
KEY_BYTES = 16
PUTS_PER_FILL = 100  # etcd allows 128 operations per transaction

# ---- the cluster ----


def find_binary(tools: Path) -> str | None:
    return shutil.which(tools / "etcd/bin/etcd") or shutil.which("etcd")


@contextmanager
def start_cluster(
    directory: Path, tools: Path, via: str = "leader", delay_ms: float = 0, flags: Sequence[str] = ()
) -> Iterator[Target]:
    """Starts three members of the etcd in `tools` or on PATH. The target is `via`; its first process is the leader."""
    binary = find_binary(tools)
    if binary is None:
        raise PeerError(f"etcd was not found; install it with: .ci/bench python3 {tools}")
    first = free_ports(2 * NODES)
    ports = {f"node-{i + 1}": first + i for i in range(NODES)}
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    with ExitStack() as members:
        host = members.enter_context(delaying(directory, delay_ms, [port + NODES for port in ports.values()]))
        peer_urls = {name: f"http://{host}:{port + NODES}" for name, port in ports.items()}
        processes = {}
        for name, port in ports.items():
            command = [binary, "--name", name, "--data-dir", f"data/{name}", "--logger", "zap", "--log-level", "error"]
            command += [f"--{kind}-client-urls=http://{HOST}:{port}" for kind in ("listen", "advertise")]
            command += [f"--listen-peer-urls=http://{HOST}:{port + NODES}"]
            command += [f"--initial-advertise-peer-urls={peer_urls[name]}"]
            command += ["--initial-cluster", ",".join(map("=".join, peer_urls.items())), *flags]
            # The data is discarded, and after SIGTERM a leader would wait to transfer its leadership.
            member = running(command, directory, directory / f"{name}.log", signal.SIGKILL, variables)
            processes[name] = members.enter_context(member)
        for name, process in processes.items():
            wait_until_ready(process, directory / f"{name}.log", partial(_not_ready, ports[name]))
        leader, term = _leader(list(ports.values()))
        _post(leader, "lease/grant", ID=LEASE_ID, TTL=LEASE_TTL_S)

        def problems() -> list[str]:
            return [] if _leader(list(ports.values())) == (leader, term) else ["an election took place during the load"]

        facts = {"version": _post(leader, "maintenance/status")["version"]}
        port = leader if via == "leader" else min(set(ports.values()) - {leader})
        names = sorted(ports, key=lambda name: ports[name] != leader)
        yield Target(port, [processes[name].pid for name in names], facts, problems)


def put(port: int, timeout_s: float) -> None:
    """Writes one key. Raises ServerError."""
    _post(port, "kv/put", timeout_s, key=b64encode(b"key").decode())


def _not_ready(port: int) -> str | None:
    return None if "leader" in _post(port, "maintenance/status") else "the member knows no leader"


def _leader(ports: list[int]) -> tuple[int, str]:
    """Returns the leader's port and term. Raises ServerError."""
    for port in ports:
        status = _post(port, "maintenance/status")
        if status.get("leader") == status["header"]["member_id"]:
            return port, status["raftTerm"]
    raise ServerError("etcd has no leader")


def _post(port: int, method: str, timeout_s: float = 10, **request: int | str) -> dict[str, Any]:
    try:
        with closing(http.client.HTTPConnection(HOST, port, timeout=timeout_s)) as connection:
            connection.request("POST", f"/v3/{method}", json.dumps(request))
            response = connection.getresponse()
            body = response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        raise ServerError(f"port {port}: {error}") from error
    if response.status != http.HTTPStatus.OK:
        raise ServerError(f"{method} on port {port} returned {response.status}: {body[:200]}")
    return json.loads(body)


# ---- the calls, as load.c's templates ----

Template = list[str]  # one item per byte; a placeholder is followed by empty items up to its expanded size


def calls(value_bytes: int) -> dict[str, str]:
    """Returns the templates for put, get and lock, and for fill, which creates PUTS_PER_FILL keys.

    A get is linearizable, which is etcd's default. A lock takes two transactions, like SET NX and the unlock script:
    one creates the key with a lease if it is absent, and one deletes it if it still holds the client's token.
    """
    value = _placeholder("%v", value_bytes)
    key, new_key, own_key = (_placeholder(mark, KEY_BYTES) for mark in ("%k", "%n", "%c"))
    own_key = [*"lock:", *own_key]  # otherwise it is one of the keys that fill creates
    is_absent = _message(target=(2, 1), key=(3, own_key), create_revision=(5, 0))
    is_owner = _message(target=(2, 3), key=(3, own_key), value=(7, value))
    create = _message(request_put=(2, _message(key=(1, own_key), value=(2, value), lease=(3, LEASE_ID))))
    delete = _message(request_delete_range=(3, _message(key=(1, own_key))))
    fill = _message(request_put=(2, _message(key=(1, new_key), value=(2, value))))
    acquire = _call("Txn", _message(compare=(1, is_absent), success=(2, create)))
    release = _call("Txn", _message(compare=(1, is_owner), success=(2, delete)))
    return {
        "put": _call("Put", _message(key=(1, key), value=(2, value))),
        "get": _call("Range", _message(key=(1, key))),
        "lock": f"{acquire} ; {release}",
        "fill": _call("Txn", PUTS_PER_FILL * _message(success=(2, fill))),
    }


def _call(method: str, message: Template) -> str:
    return f"/etcdserverpb.KV/{method} {''.join(message)}"


def _placeholder(mark: str, size: int) -> Template:
    return [mark] + [""] * (size - 1)


def _message(**fields: tuple[int, int | Template]) -> Template:
    """Encodes a protobuf message. Each field is its number and its value; the names only document them."""
    encoded = []
    for number, value in fields.values():
        if isinstance(value, int):
            encoded += _varint(number << 3) + _varint(value)
        else:
            encoded += _varint(number << 3 | 2) + _varint(len(value)) + value
    return encoded


def _varint(number: int) -> Template:
    if number < 0x80:
        return [f"%x{number:02x}"]
    return [f"%x{number & 0x7F | 0x80:02x}", *_varint(number >> 7)]
