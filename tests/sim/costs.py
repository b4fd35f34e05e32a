"""Makes data commands take simulated time on the node that executes them (`SimNode.spend`)."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch
from zlib import crc32

from respkv.commands.core.table import COMMANDS, Spec
from respkv.keyspace.suspension import SLICE_S
from respkv.server.dispatch import runner, windows
from respkv.shard.overload import budget, costs, line
from respkv.shard.pipeline.batching import batcher, splitting
from respkv.shard.pipeline.forwarding import forward_client
from respkv.shard.state import executor
from tests.sim.kernel import report_socket_states

if TYPE_CHECKING:
    from tests.sim.world import World

SLOW = b"slow"
"""In a seeded simulation, a command is always costly if its key contains this, unless it has the flag `fast`."""

# With these limits, any command may be costly, and a few clients overload a line.
_SMALL_LIMITS = (
    (budget, "CONTENDED_S", 0.5),
    (costs, "CHEAP_ARGUMENTS_MAX", 0),
    (forward_client, "CHEAP_BYTES_MAX", 0),
    (batcher, "BATCH_COMMANDS_MAX", 4),
    (runner, "PIPELINE_COMMANDS_MIN", 2),
    (windows, "WINDOW_MIN", 2),
    (windows, "OVERLOADED_WINDOW_MIN", 1),
    (windows, "WINDOW_MAX", 4),
    (line, "OVERLOAD_DELAY_S", 0.02),
    (line, "OVERLOAD_COST_S", 0.001),
)


def charge(world: World, cost_s: Callable[[Spec, list[bytes]], float]) -> None:
    """Makes each call of a command's function take `cost_s(spec, args)`. All but `fast` commands may be suspended."""

    def run(spec: Spec, function: Any, db: Any, args: list[bytes], context: Any) -> Any:
        left_s = cost_s(spec, args) if world.current is not None else 0.0
        while left_s > 0:
            if "fast" not in spec.flags:
                db.suspender.check()
            world.current.spend(min(left_s, SLICE_S))
            left_s -= SLICE_S
        return function(db, args, context)

    report_socket_states(world)
    executor._direct.cache_clear()
    world.patches.callback(executor._direct.cache_clear)
    for spec in set(COMMANDS.values()):
        if spec.kind == "data" and spec.fn is not None:
            world.patches.callback(object.__setattr__, spec, "fn", spec.fn)
            object.__setattr__(spec, "fn", partial(run, spec, spec.fn))


def charge_at_random(world: World) -> None:
    """Applies the costs of a seed until its faults end. They vary, so that predictions are often wrong."""
    parameters, rng = world.parameters, random.Random(f"costs {world.seed}")

    def cost_s(spec: Spec, args: list[bytes]) -> float:
        key = b"".join(args[1:2])
        is_slow = SLOW in key and "fast" not in spec.flags
        is_chosen = crc32(b"%d%b%b" % (world.seed, args[0], key)) % 100 < 100 * parameters.costly_share
        if world.faults_ended or not (is_slow or is_chosen):
            return 0.0
        if rng.random() < 0.1:  # as if by the load of further clients
            world.current.core.budget.note_contention()
        # Nothing bounds the time of a command that is cheap by definition, so it must not be very slow.
        return rng.random() * (min(parameters.cost_s, SLICE_S) if "fast" in spec.flags else parameters.cost_s)

    def counted(event: str, function: Any, *args: Any) -> Any:
        world.event_log.counts[event] += 1
        return function(*args)

    charge(world, cost_s)
    patches = [each for each in _SMALL_LIMITS if rng.random() < 0.7]
    for name, event in (("cut", "batch cut"), ("divide", "batch divided"), ("join", "turn taken")):
        patches.append((splitting, name, partial(counted, event, getattr(splitting, name))))
    for each in patches:
        world.patches.enter_context(patch.object(*each))
