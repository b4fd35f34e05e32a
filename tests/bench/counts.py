"""Counts the Python calls and bytecode instructions of respkv and pysyncobj on the simulated cluster."""

import re
import sys
from collections import Counter

from tests.bench.applications import MEAN_WORKLOADS, ONE_NODE, THREE_NODES
from tests.bench.plan import CREATE_USER, PROFILES, SCRIPTS, prefix_keys
from tests.sim.cluster import Sim

WORKLOADS = {each.key: (each.command, each.fill) for each in ONE_NODE if each.key in MEAN_WORKLOADS} | {
    "lock": (THREE_NODES[2].command, ""),
    "multi": ("MULTI ; INCR counter:%k ; SET %k %v ; EXEC", ""),
}
ROUNDS = 3


def _expand(template, number, turn):
    """Fills in the placeholders. `%r` differs in each turn, because a ZADD with an unchanged score writes nothing."""
    template = prefix_keys(template).replace("%v", "v" * 64).replace("%r", str(number + turn))
    return re.sub("%[knc]", str(number), template).split(" ; ")


def _check(reply):
    if isinstance(reply, Exception):
        raise ValueError(f"error reply: {reply}")
    for item in reply if isinstance(reply, list) else ():
        _check(item)


def _exchange(wires, template, pipeline, turn=0):
    """Sends all clients' commands at the same instant, and returns their number."""
    for client, wire in enumerate(wires):
        commands = [each for i in range(pipeline) for each in _expand(template, client * pipeline + i, turn)]
        wire.send(*commands)
    for wire in wires:
        for _ in commands:
            _check(wire.reply())
    return len(wires) * len(commands)


def measure(template, fill, profile, clients, pipeline, nodes, shards):
    """Returns the commands, the log entries, and all nodes' calls and instructions by (module, function)."""
    calls, instructions = Counter(), Counter()

    def trace(frame, _event, _argument):
        module = frame.f_globals.get("__name__", "")
        if module.partition(".")[0] not in ("respkv", "pysyncobj"):
            return None
        key = module, frame.f_code.co_name
        calls[key] += 1
        frame.f_trace_opcodes, frame.f_trace_lines = True, False

        def step(_frame, event, _argument):
            instructions[key] += event == "opcode"
            return step

        return step

    with Sim(nodes=nodes, shards=shards) as sim:

        def last_indexes():
            return sum(sim.replica(sim.leader(shard), shard).group.log.last_index for shard in range(shards))

        _check(sim.call("a", CREATE_USER))
        for script in SCRIPTS.values():
            _check(sim.call("a", ["SCRIPT", "LOAD", script]))
        wires = [sim.connect("a") for _ in range(clients)]
        for setup in [*PROFILES[profile].setup, *filter(None, [fill])]:
            _exchange(wires, setup, pipeline if setup == fill else 1)
        _exchange(wires, template, pipeline, turn=1)
        before, previous = last_indexes(), sys.gettrace()
        sys._getframe().f_trace_opcodes = True  # Python 3.12 reports opcodes only if this precedes settrace
        sys.settrace(trace)
        try:
            commands = sum(_exchange(wires, template, pipeline, turn) for turn in range(2, 2 + ROUNDS))
        finally:
            sys.settrace(previous)
        return commands, last_indexes() - before, calls, instructions


def report(commands, entries, calls, instructions, functions, limit=10):
    """Yields the totals, then a table of the `limit` most expensive modules or functions; None lists all."""
    total_calls, total = calls.total(), instructions.total()
    per_entry = f"; {total_calls / entries:.0f} and {total / entries:.0f} per log entry" if entries else ""
    yield f"{total_calls / commands:.1f} calls and {total / commands:.0f} instructions per command{per_entry}"
    grouped_calls, grouped = Counter(), Counter()
    for key, count in instructions.items():
        name = ":".join(key) if functions else key[0]
        grouped[name] += count
        grouped_calls[name] += calls[key]
    divisors = {"command": commands, "log entry": entries} if entries else {"command": commands}
    yield "".join(f"{'per ' + unit:>23}" for unit in divisors)
    yield f"{'calls':>9} {'instructions':>13}" * len(divisors)
    for name, count in grouped.most_common(limit):
        yield "".join(f"{grouped_calls[name] / n:9.2f} {count / n:13.1f}" for n in divisors.values()) + f"  {name}"
