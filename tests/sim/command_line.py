"""Runs the `respkv` commands that change a cluster against a simulated one."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from respkv.admin.changes import ChangeClient
from respkv.admin.client import Address, ClientError, error_code
from respkv.cli import change
from respkv.system.clock import Clock
from tests.sim.cluster import Sim


class _SimChangeClient(ChangeClient):
    def __init__(self, sim: Sim, name: str) -> None:
        world = sim.world
        super().__init__(Address(name, 1), world.parameters.tunables, Clock(world.clock, world.wall_s), sim.run)
        self._send = partial(sim.call, name)

    def _call(self, kind: Any, timeout_s: float, *words: str) -> Any:
        reply = self._send(["CLUSTER", "CHANGE", *words])
        if isinstance(reply, Exception):
            raise ClientError(str(reply), error_code(reply))
        return msgspec.json.decode(reply, type=kind)


def run_command_line(sim: Sim, request: change.Words | list[str], *, wait: bool = True) -> int:
    """Runs a `respkv shard` or `respkv change` command against node `a`, and returns its exit status."""
    return change.run(_SimChangeClient(sim, "a"), request, yes=True, wait=wait)
