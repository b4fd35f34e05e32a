"""Measures what each shortcut of the request path gains: the cost of a request without it, divided by that with it.

The cost is in bytecode instructions of all simulated nodes. docs/internals/routes.md has the purpose of each.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext, redirect_stdout
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

from respkv.commands.core.table import COMMANDS
from respkv.server.dispatch.shards import NOT_LOCAL
from tests.bench import counts, request_table, requests
from tests.bench.plan import PROFILES
from tests.sim.cluster import Sim


class Route(NamedTuple):
    """`without` replaces `target`, so that `request` of the table takes the next slower way."""

    name: str
    request: str
    target: str
    without: object
    shards: int = 1
    nodes: int = 1
    via: str = "a"
    clients: int = 50


def _returns(value: object) -> Callable:
    return lambda *_args, **_options: value


def _submit_singly(runner, connections, _resolved, reads, _now) -> None:
    for connection, args in zip(connections, reads, strict=True):
        runner._submit(connection, [args], sum(map(len, args)))


def _block_singly(runner, connection, _command, args, _now) -> None:
    runner._submit(connection, [args], sum(map(len, args)))


def _write_as_commands(route, batch, handle, indexes, commands, _session, is_plain) -> None:
    handle.batcher.write_all(batch, indexes, [[args[0].upper(), *args[1:]] for args in commands])


def _read_alone(groups, call):
    return groups._read_alone(call, call.args)


_RUNNER = "server.dispatch.runner.CommandRunner."
_BATCHED = "server.dispatch.batched.route.BatchedRoute."
_PLANNER = "server.dispatch.batched.planner.Planner."
_NO = _returns(False)
_WRITES = request_table.repeat("INCR %k:{n} ;", 16)
_POPS = "LPUSH %k " + request_table.repeat("job{n}", 10) + request_table.repeat(" ; BRPOP %k 1", 10)
_LONG_TRANSACTION = "MULTI ; " + request_table.repeat("SET %k:{n} v ;", 600) + " EXEC"

ROUTES = (
    Route("Single reads", "get-100", _RUNNER + "_run_unpipelined_reads", _submit_singly),
    Route("Single writes", "incr", _BATCHED + "submit_unpipelined", lambda _route, writes, _now: ([], writes)),
    Route(
        "Single blocking commands",
        "LPUSH %k a b c d e => BRPOP %k 1",
        _RUNNER + "_run_unpipelined_blocking",
        _block_singly,
    ),
    Route("Whole bursts of writes", _WRITES, _BATCHED + "submit_all", _NO),
    Route("Bursts with a last script", "script-lock", _PLANNER + "submit_tentative", _NO, shards=3),
    Route("Planned commands", "get-expire-1k", _PLANNER + "plan", _NO),
    Route(
        "Tentative blocking commands", "lpush-brpop", "server.dispatch.batched.blocking.BlockingCommands.submit", _NO
    ),
    Route(
        "Consecutive blocking commands",
        _POPS,
        "server.dispatch.batched.blocking.CONSECUTIVE_MAX",
        1,
        nodes=3,
        clients=1,
    ),
    Route("Planned transactions", "multi-incr-expire", _PLANNER + "_plan_transaction", _NO),
    Route("Transactions read at once", "multi-get-ttl", _PLANNER + "_read_at_once", _returns(None)),
    Route("Planned WATCH", "watch-multi-round-trips", _PLANNER + "_watch", _NO),
    Route("WATCH with reads", "watch-multi", _PLANNER + "_watch_with_reads", _NO, nodes=3, via="b", clients=1),
    Route(
        "Implied waits",
        "INCR %k ; WAIT 1 0 ; INCR %k ; WAIT 1 0",
        "server.dispatch.batched.waits.ImpliedWaits.parse",
        _returns(None),
        nodes=3,
        clients=1,
    ),
    Route("Queuing in bulk", _LONG_TRANSACTION, "server.dispatch.general.GeneralRoute.queue_next", _NO, clients=1),
    Route(
        "Merged pipelines", _WRITES, "server.dispatch.batched.merger.Merger.may_gain", _NO, shards=3, nodes=3, clients=1
    ),
    Route(
        "Unconfirmed reads", "get-100", "server.dispatch.batched.unconfirmed.UnconfirmedReads.is_needed", _NO, nodes=3
    ),
    Route("Local reads across shards", "mget-10", _BATCHED + "_read_across_shards", _returns(NOT_LOCAL), shards=3),
    Route(
        "Read groups",
        "mget-10",
        "server.dispatch.cross_shard.read_groups.ReadGroups.mget",
        _read_alone,
        shards=3,
        nodes=3,
    ),
    Route(
        "Reads without locks",
        "mget-10",
        "server.dispatch.cross_shard.reads.SplitRead.of",
        _returns(None),
        shards=3,
        nodes=3,
        clients=1,
    ),
    Route("Forwarded single reads", "get-100", _BATCHED + "_forward", _returns(None), nodes=3, via="b"),
    Route(
        "The leader's shortcut", "get-100", "shard.pipeline.reading.reads.Reads.add_by_shortcut", _NO, nodes=3, via="b"
    ),
    Route("Inline GET", "get-pipeline-16", "server.dispatch.batched.route._GET", COMMANDS[b"PING"]),
    Route(
        "Tentative scripts",
        "script-limit",
        "server.dispatch.cross_shard.route.CrossShardRoute.may_stay_local",
        _NO,
        shards=3,
        nodes=3,
    ),
    Route("Direct handlers", _WRITES, "shard.state.executor._direct", _returns({})),
    Route("Unlogged batches", "RPOP %k", "shard.state.machine.Machine.needs_entry", _returns(True), nodes=3, clients=1),
    Route("Plain SETs", "set-100", _BATCHED + "submit", _write_as_commands),
)


def _cost(route: Route, *, is_used: bool) -> int:
    [request] = [
        each for each in request_table.choose(route.request) if " " in route.request or each.name == route.request
    ]
    setup = requests.Setup(PROFILES["default"], clients=route.clients, keys=route.clients)
    traffic = requests.Traffic(request, setup)
    with (
        nullcontext() if is_used else patch(f"respkv.{route.target}", route.without),
        redirect_stdout(None),  # the simulator prints its event log
        Sim(nodes=route.nodes, shards=route.shards, follow_clients=False) as sim,
        requests.Clients(partial(sim.connect, route.via), request, setup) as clients,
    ):
        clients.run(traffic.preparation())
        with counts.counting(sim, route.via) as (_, instructions):
            clients.run(traffic.turns(counts.ROUNDS))
    return instructions.total()


def table(only: str = "") -> Iterator[str]:
    """Yields a row for each route whose name contains `only`."""
    yield from requests.header(["Gain"])
    for route in ROUTES:
        if only.lower() in route.name.lower():
            yield requests.line(route.name, [f"{_cost(route, is_used=False) / _cost(route, is_used=True):.2f}"])
