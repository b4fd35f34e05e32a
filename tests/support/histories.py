"""Builds operations for the tests of the linearizability checker."""

from __future__ import annotations

from typing import Any

from tests.sim.checks.linearizable import FOREVER, Operation


def op(text: str, invoked: float, completed: float = FOREVER, reply: Any = None, session: Any = None) -> Operation:
    """Builds an operation, as in `op("SET k v", 1, 2, "OK")`. Without `completed`, its outcome is unknown."""
    operation = Operation(0, tuple(text.encode().split()), invoked, session)
    if completed != FOREVER:
        operation.complete(completed, reply)
    return operation
