"""The order of a node's shutdown, and the errors that are fatal to it."""

from __future__ import annotations

import asyncio
import errno
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import pytest
from structlog.testing import capture_logs

from respkv.config import load
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.node.core import NodeCore
from respkv.node.heap import free_closed_engines
from respkv.node.node import Node, log_cannot_start
from respkv.raft.journal_files import JournalInUse
from respkv.raft.journal_reader import ForeignJournal
from respkv.raft.segment import JournalCorrupt
from respkv.storage.errors import Damaged, Locked
from respkv.system.clock import SYSTEM_CLOCK
from tests.support import virtual_time
from tests.support.clock import stopped_clock
from tests.support.cluster import free_ports


def test_a_stopping_node_transfers_leadership_that_returns_to_it() -> None:
    node: Any = MagicMock()
    node._clock = stopped_clock()
    conditions = [True, True, False]
    virtual_time.run(Node._wait_while(node, lambda: conditions.pop(0), math.inf))
    assert node._give_up_leadership.call_count == 3


def test_shutdown_transfers_leadership_then_drains_clients_then_peers() -> None:
    events: list[Any] = []
    node: Any = MagicMock()
    node._wait_while = AsyncMock(side_effect=lambda condition, _deadline: events.append(condition))
    node.core.peers.leave = AsyncMock(side_effect=lambda: events.append("leave"))
    node.core.peers.stop = AsyncMock()
    client = MagicMock()
    client.close_when_drained.side_effect = lambda: events.append("close")
    node.core.server.clients = {1: client}
    asyncio.run(Node._shut_down(node))
    pops = node.core.server.has_pending_pops
    assert events == [node._is_transferring, "close", node._busy, pops, "leave", node._has_pending_responses]


@pytest.mark.parametrize(
    ("leads", "owes", "waits", "busy"),
    [(0, 0, 0, False), (1, 0, 0, True), (0, 1, 0, True), (0, 0, 1, True)],
)
def test_a_node_is_busy_while_a_peer_or_client_waits_for_it(leads: int, owes: int, waits: int, busy: bool) -> None:
    group = SimpleNamespace(leader=bool(leads), transferring="n2")
    replica = SimpleNamespace(
        group=group, handle=SimpleNamespace(inflight=SimpleNamespace(has_pending_responses=bool(owes)))
    )
    server = SimpleNamespace(busy_clients=lambda: [object()] * waits)
    node = Node.__new__(Node)
    node.core = cast("Any", SimpleNamespace(replicas={0: replica}, server=server, handles=[]))
    assert node._busy() is busy


@pytest.mark.parametrize("fails", [False, True])
def test_a_failed_periodic_task_is_fatal(fails: bool) -> None:
    """Without its tick a node would seem healthy, but nothing would ever time out."""

    async def work() -> None:
        await asyncio.sleep(0)
        if fails:
            raise OSError("no")

    async def scenario() -> None:
        node: Any = SimpleNamespace(_loop=asyncio.get_running_loop(), _tasks=[], fatal=failures.append)
        Node._keep_running(node, work())
        await asyncio.wait(node._tasks)
        await asyncio.sleep(0)
        if not fails:
            Node._keep_running(node, asyncio.sleep(60))
            node._tasks[-1].cancel()
            await asyncio.wait(node._tasks)

    failures: list[BaseException] = []
    asyncio.run(scenario())
    assert [str(error) for error in failures] == ["no"] * fails


def test_a_failure_while_handling_a_link_event_is_fatal() -> None:
    failures: list[BaseException] = []
    core: Any = SimpleNamespace(_environment=SimpleNamespace(fatal=failures.append))
    links: dict[str, str] = {"n1": ""}
    for peer in ("n1", "n2"):
        NodeCore._or_fatal(core, links.__delitem__, peer)
    assert [type(error) for error in failures] == [KeyError]


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (JournalCorrupt(Path("journal"), 0, "a frame is corrupt"), "restore a backup"),
        (Damaged(Path("shard-0"), 0, "it is missing"), "restore a backup"),
        (ForeignJournal(Path("journal"), 0, "records of shard 5"), "its own directory and configuration"),
        (JournalInUse("journal: in use by another process"), "Stop that process"),
        (Locked(Path("shard-0")), "Stop that process"),
        (OSError(errno.ENOSPC, "No space left on device", "f"), "Enlarge the disk"),
    ],
)
def test_a_storage_error_at_startup_is_logged_with_a_remedy(error: Exception, remedy: str) -> None:
    with capture_logs() as logs:
        log_cannot_start(error)
    assert logs[0]["error"].startswith(str(error))
    assert remedy in logs[0]["error"]


def test_a_started_node_frees_the_engines_that_it_closes(tmp_path: Path) -> None:
    async def running_coroutines() -> set[str]:
        flags = {"dir": str(tmp_path), "port": str(free_ports(1)), "journal-segment-bytes": "1mb"}
        node = Node(load(environ={}, flags=flags), clock=SYSTEM_CLOCK, tunables=DEFAULT_TUNABLES)
        await node.start()
        names = {task.get_coro().__name__ for task in asyncio.all_tasks()}
        node.stop()
        await node.run_until_stopped()
        return names

    assert free_closed_engines.__name__ in asyncio.run(running_coroutines())
