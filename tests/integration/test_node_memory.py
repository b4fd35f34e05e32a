"""A node's limits follow its memory, so that a short request cannot end it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from tests.sim.cluster import Sim
from tests.support.cluster import DEFAULT_OPTIONS, NodeProcess, free_ports, wait_until
from tests.support.wire import Wire

WRITES = "local s = string.rep('x', 2^20) for i = 1, 1500 do redis.call('SET', i, s) end"


@contextmanager
def limited_node(directory: Path, memory_mib: int, **options: str) -> Iterator[Wire]:
    if not shutil.which("prlimit"):
        pytest.skip("needs prlimit")
    (directory / "respkv.toml").write_text('dir = "data"\n')
    port = free_ports(1)
    node = NodeProcess(directory, "n1", port, DEFAULT_OPTIONS | {"PORT": str(port), "CLUSTER_TIMEOUT_MS": "60000"})
    node.options |= options
    node.prefix = ["prlimit", f"--data={memory_mib << 20}"]
    try:
        node.start()
        wait_until(lambda: node.call("DBSIZE") == 0, "the node serves")
        with Wire(port) as wire:
            wire.socket.settimeout(120)
            yield wire
    finally:
        node.kill()


def test_a_node_refuses_a_string_that_it_could_not_commit(tmp_path: Path) -> None:
    with limited_node(tmp_path, 1024) as wire:
        assert "at most about 170 MiB" in str(wire("SETBIT bitmap 4294967295 1"))


@pytest.mark.campaign
@pytest.mark.parametrize("memory_mib", [768, 2048])
def test_a_node_survives_a_script_that_writes_without_end(tmp_path: Path, memory_mib: int) -> None:
    with limited_node(tmp_path, memory_mib) as wire:
        assert f"at most about {memory_mib // 6} MiB" in str(wire(["EVAL", WRITES, "0"]))
        assert wire("SET key 1") == b"OK"


@pytest.mark.campaign
def test_a_node_survives_such_scripts_on_all_its_shards_at_once(tmp_path: Path) -> None:
    script = WRITES.replace("'SET', i,", "'SET', KEYS[1] .. i,")
    with limited_node(tmp_path, 2048, CLUSTER_SHARDS="3") as wire, ExitStack() as stack:
        clients = [stack.enter_context(Wire(wire.socket.getpeername()[1])) for _ in range(6)]
        for tag, client in enumerate(clients):
            client.socket.settimeout(120)
            client.send(["EVAL", script, "1", f"{{{tag}}}"])
        assert all("at most about 113 MiB" in str(client.reply()) for client in clients)
        assert wire("SET key 1") == b"OK"


def test_only_a_small_node_has_lower_limits() -> None:
    assert DEFAULT_TUNABLES.within(6 << 30) == DEFAULT_TUNABLES
    small = DEFAULT_TUNABLES.within(384 << 20)
    assert (small.entry_written_bytes_max, small.lua_memory_bytes) == (64 << 20, 96 << 20)
    assert DEFAULT_TUNABLES.within(3 * (384 << 20), replicas=3).entry_written_bytes_max == 64 << 20
    assert DEFAULT_TUNABLES.within(2 << 30, replicas=100).entry_written_bytes_max == 64 << 20


def test_a_low_limit_refuses_a_whole_transaction_and_no_command_of_a_pipeline() -> None:
    writes = [[b"SETEX", b"%d" % number, b"100", bytes(8000)] for number in range(10)]
    with Sim(nodes=1, tunables=Tunables(entry_written_bytes_max=20_000)) as sim:
        wire = sim.connect("a")
        assert str([wire(command) for command in ("MULTI", *writes, "EXEC")][-1]).startswith("EXECABORT")
        assert wire("DBSIZE") == 0
        assert wire.pipeline(*writes) == [b"OK"] * 10


@pytest.mark.parametrize("shards", [1, 3])
def test_a_large_write_leaves_the_next_commands_their_room(shards: int) -> None:
    writes = [[b"SET", b"{k}%d" % number, bytes(2000)] for number in range(5)]
    script = ["EVAL", "return redis.call('SETRANGE', KEYS[1], 19000, 'x')", 1, "{k}other"]
    with Sim(nodes=1, shards=shards, tunables=Tunables(entry_written_bytes_max=20_000)) as sim:
        for large in ("SETRANGE {k} 19000 x", script):
            assert sim.connect("a").pipeline("FLUSHALL", large, "MULTI", *writes, "EXEC")[-1] == [b"OK"] * 5


def test_a_swap_that_does_not_fit_changes_nothing() -> None:
    with Sim(nodes=1, tunables=Tunables(entry_written_bytes_max=20_000)) as sim:
        wire, keys = sim.connect("a"), list("abcde")
        for database in (1, 0):
            wire(f"SELECT {database}")
            assert [wire(["SET", key, b"%d" % database * 5000]) for key in keys] == [b"OK"] * 5
        assert "not applied" in str(wire("SWAPDB 0 1"))
        assert wire(["MGET", *keys]) == [b"0" * 5000] * 5
