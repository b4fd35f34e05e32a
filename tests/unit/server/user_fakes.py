"""A node that replicates its ACL users through a fake shard 0. Use it on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from respkv.config import Config
from respkv.replies.reply import OK, Reply
from respkv.server.auth.access import Access
from respkv.server.auth.first_change import USERS_CONFIGURED
from respkv.server.auth.users import SharedUsers
from tests.support.clock import stopped_clock
from tests.support.fault_disk import FaultDisk
from tests.support.peer_services import FakePeers
from tests.support.system_record import Shard


class OneWorker:
    def __init__(self) -> None:
        self.free = asyncio.Event()
        self.free.set()

    async def run(self, job: Callable[[], None]) -> None:
        await self.free.wait()
        job()


class Node(FakePeers):
    """A node without a replica of shard 0."""

    def __init__(self, directory: Path, shard: Shard, peers: tuple[str, ...] = (), **options: Any) -> None:
        super().__init__("n1", *peers)
        self.access = Access.without_clients(Config(**options), stopped_clock())
        self.worker = OneWorker()
        self.file = directory / "users"
        arguments: Any = (self.access, shard, self.messenger, self.file, self.worker, FaultDisk())
        self.shared_users = SharedUsers(*arguments)
        self.add(self.shared_users)
        self.shared_users.start(None)
        for peer in peers:
            self.receive(peer, [USERS_CONFIGURED, 0, b""])

    def add_user(self, name: bytes) -> list[Reply]:
        answers: list[Reply] = []
        self.shared_users.change(lambda users: (users.with_rules(name, [], every_channel=False), OK), answers.append)
        return answers


async def run_loop() -> None:
    """Runs everything that is ready. No timeout passes."""
    await asyncio.sleep(0.001)
