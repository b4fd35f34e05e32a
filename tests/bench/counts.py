"""Counts the Python calls and bytecode instructions of respkv and pysyncobj on the simulated cluster.

Counts are kept by (role, module, function). A node's *role* is `client` if clients are connected to it, or else
`leader` if it leads a shard, or else `other`.
"""

import re
import sys
from collections import Counter
from contextlib import contextmanager, redirect_stdout
from functools import partial
from statistics import geometric_mean

from tests.bench import requests
from tests.bench.applications import MEAN_WORKLOADS, ONE_NODE, THREE_NODES
from tests.bench.plan import CREATE_USER, PROFILES, SCRIPTS, prefix_keys
from tests.bench.wire import ServerError, check
from tests.sim.cluster import Sim

WORKLOADS = {each.key: (each.command, each.fill) for each in ONE_NODE if each.key in MEAN_WORKLOADS} | {
    "lock": (THREE_NODES[2].command, ""),
    "multi": ("MULTI ; INCR counter:%k ; SET %k %v ; EXEC", ""),
    "mget": ("MGET a:%k b:%k c:%k d:%k e:%k", " ; ".join(f"SET {prefix}:%k %v" for prefix in "abcde")),
    "mset": ("MSET a:%k %v b:%k %v", ""),
}
ROLES = ("client", "leader", "other")
ROUNDS = 3


def _expand(template, number, turn):
    """Fills in the placeholders. `%r` differs in each turn, because a ZADD with an unchanged score writes nothing."""
    template = prefix_keys(template).replace("%v", "v" * 64).replace("%r", str(number + turn))
    return re.sub("%[knc]", str(number), template).split(" ; ")


def _exchange(wires, template, pipeline, turn=0):
    """Sends all clients' commands at the same instant, and returns their number."""
    for client, wire in enumerate(wires):
        commands = [each for i in range(pipeline) for each in _expand(template, client * pipeline + i, turn)]
        wire.send(*commands)
    for wire in wires:
        for _ in commands:
            check(wire.reply())
    return len(wires) * len(commands)


def _client_nodes(sim, via):
    """Returns the nodes to connect to: all, or the leader, a follower or a node without a replica of shard 0."""
    if via == "all":
        return sim.running
    leader, *followers = replicas = sim.world.topology.shards[0].replicas
    others = [name for name in sim.running if name not in replicas]
    if names := {"leader": [leader], "follower": followers, "no-replica": others}[via]:
        return names[0]
    raise ValueError(f"--via {via} needs more nodes")


@contextmanager
def counting(sim, client_nodes):
    """Yields the calls and the instructions of the block."""
    calls, instructions = Counter(), Counter()
    roles = dict.fromkeys(sim.leaders, "leader") | dict.fromkeys(client_nodes, "client")

    def trace(frame, _event, _argument):
        module = frame.f_globals.get("__name__", "")
        if module.partition(".")[0] not in ("respkv", "pysyncobj"):
            return None
        node = sim.world.current
        key = roles.get(node and node.name, "other"), module, frame.f_code.co_name
        calls[key] += 1
        frame.f_trace_opcodes, frame.f_trace_lines = True, False

        def step(_frame, event, _argument):
            instructions[key] += event == "opcode"
            return step

        return step

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports opcodes only if this precedes settrace
    sys.settrace(trace)
    try:
        yield calls, instructions
    finally:
        sys.settrace(previous)


def _log_entries(sim, shards):
    return sum(sim.replica(sim.leader(shard), shard).group.log.last_index for shard in range(shards))


def measure(template, fill, profile, clients, pipeline, nodes, shards, via="leader", rounds=ROUNDS):
    """Returns the commands, the log entries, the calls and the instructions. `clients` is the number per node."""
    with Sim(nodes=nodes, shards=shards, follow_clients=False) as sim:
        client_nodes = _client_nodes(sim, via)
        check(sim.call("a", CREATE_USER))
        for script in SCRIPTS.values():
            check(sim.call("a", ["SCRIPT", "LOAD", script]))
        wires = [sim.connect(name) for name in client_nodes for _ in range(clients)]
        for setup in [*PROFILES[profile].setup, *filter(None, [fill])]:
            _exchange(wires, setup, pipeline if setup == fill else 1)
        _exchange(wires, template, pipeline, turn=1)
        before = _log_entries(sim, shards)
        with counting(sim, client_nodes) as counted:
            commands = sum(_exchange(wires, template, pipeline, turn) for turn in range(2, 2 + rounds))
        return commands, _log_entries(sim, shards) - before, *counted


def measure_request(request, setup, shards):
    """Returns what `measure` does, for a row of the request table and with the number of requests."""
    nodes, node = (3, "b") if setup.follower else (1, "a")
    traffic = requests.Traffic(request, setup)
    with (
        Sim(nodes=nodes, shards=shards) as sim,
        requests.Clients(partial(sim.connect, node), request, setup) as clients,
    ):
        clients.run(traffic.preparation())
        turns, before = traffic.turns(ROUNDS), _log_entries(sim, shards)
        with counting(sim, node) as counted:
            clients.run(turns)
        return ROUNDS * setup.clients, _log_entries(sim, shards) - before, *counted


def request_table(chosen, setup, shard_counts, functions):
    """Yields a Markdown table of instructions per request, and then each cell's `functions` most expensive ones."""
    yield from requests.header(list(map(requests.shard_title, shard_counts)))
    rows, reports = [], []
    for request in chosen:
        try:
            with redirect_stdout(None):  # the simulator prints its event log
                results = [measure_request(request, setup, shards) for shards in shard_counts]
        except ServerError as error:
            raise ServerError(f"{request.name}: {error}") from error
        rows.append([instructions.total() / count for count, _, _, instructions in results])
        yield requests.line(request.name, [f"{cell:.0f}" for cell in rows[-1]])
        for shards, result in zip(shard_counts, results, strict=True):
            lines = report(*result, functions=True, limit=functions, unit="request")
            reports.append(f"\n{request.name}, {requests.shard_title(shards)}: " + "\n".join(lines))
    yield requests.line("Geometric mean", [f"{geometric_mean(column):.0f}" for column in zip(*rows, strict=True)])
    if functions:
        yield from reports


def report(commands, entries, calls, instructions, functions, limit=10, unit="command"):
    """Yields the totals, then each role's `limit` most expensive modules or functions; None lists all."""
    total_calls, total = calls.total(), instructions.total()
    per_entry = f"; {total_calls / entries:.0f} and {total / entries:.0f} per log entry" if entries else ""
    yield f"{total_calls / commands:.1f} calls and {total / commands:.0f} instructions per {unit}{per_entry}"
    roles = [role for role in ROLES if _of_role(calls, role)]
    if len(roles) == 1:
        yield from _table(commands, entries, calls, instructions, functions, limit, unit)
        return
    for role in roles:
        own_calls, own = _of_role(calls, role), _of_role(instructions, role)
        yield f"role {role}: {own_calls.total() / commands:.1f} calls and {own.total() / commands:.0f} instructions"
        yield from _table(commands, entries, own_calls, own, functions, limit, unit)


def _of_role(counter, role):
    return Counter({key: count for key, count in counter.items() if key[0] == role})


def _table(commands, entries, calls, instructions, functions, limit, unit):
    grouped_calls, grouped = Counter(), Counter()
    for key, count in instructions.items():
        name = ":".join(key[1:]) if functions else key[1]
        grouped[name] += count
        grouped_calls[name] += calls[key]
    divisors = {unit: commands, "log entry": entries} if entries else {unit: commands}
    yield "".join(f"{'per ' + name:>23}" for name in divisors)
    yield f"{'calls':>9} {'instructions':>13}" * len(divisors)
    for name, count in grouped.most_common(limit):
        yield "".join(f"{grouped_calls[name] / n:9.2f} {count / n:13.1f}" for n in divisors.values()) + f"  {name}"
