"""LATENCY, which reports latency spikes and per-command histograms, and SLOWLOG, which reports slow commands.

The data comes from `respkv.server.metrics`.
"""

from __future__ import annotations

from functools import partial

from respkv.commands.core.args import at_least
from respkv.commands.core.table import Spec, command, find
from respkv.config.live import Live
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, Verbatim
from respkv.server.commands.containers import at_most, container, declare_help
from respkv.server.dispatch.call import Call
from respkv.server.metrics.latency import graph, report
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.system.clock import Clock

_DEFAULT_SLOWLOG_COUNT = 10


container("LATENCY", group="server", since="2.8.13", summary="Inspect the latency spikes of this node")

_latency = partial(
    command,
    kind="server",
    flags="admin noscript loading stale",
    group="server",
    since="2.8.13",
    tips="nondeterministic_output request_policy:all_nodes response_policy:special",
)


@_latency("LATENCY|LATEST", arity=2, summary="Show the last latency spike of each event")
def latency_latest(call: Call, timekeeper: Timekeeper) -> Reply:
    events = timekeeper.latency.events.items()
    return [[name.encode(), e.samples[-1].at_s, e.samples[-1].millis, e.max_ms] for name, e in events]


@_latency("LATENCY|HISTORY", arity=3, summary="List the latency spikes of one event", syntax="event")
def latency_history(call: Call, timekeeper: Timekeeper) -> Reply:
    event = timekeeper.latency.events.get(_text(call.args[2]))
    return [list(sample) for sample in event.samples] if event else []


@_latency("LATENCY|GRAPH", arity=3, summary="Draw the latency spikes of one event", syntax="event")
def latency_graph(call: Call, timekeeper: Timekeeper, clock: Clock) -> Reply:
    name = _text(call.args[2])
    event = timekeeper.latency.events.get(name)
    if event is None:
        raise errors.generic(f"No samples available for event '{errors.quoted(call.args[2])}'")
    return Verbatim(graph(name, event, int(clock.unix_s())).encode())


@_latency(
    "LATENCY|RESET",
    arity=-2,
    tips="request_policy:all_nodes response_policy:agg_sum",
    summary="Clear the latency spikes of some events, or of all",
    syntax="[event...]",
)
def latency_reset(call: Call, timekeeper: Timekeeper) -> Reply:
    return timekeeper.latency.reset(list(map(_text, call.args[2:])))


@_latency("LATENCY|DOCTOR", arity=2, summary="Explain latency spikes and what to do about them")
def latency_doctor(call: Call, live: Live, timekeeper: Timekeeper) -> Reply:
    slower_than_us = live.config.slowlog_slower_than_us
    return Verbatim(report(timekeeper.latency, slower_than_us).encode())


@_latency(
    "LATENCY|HISTOGRAM",
    arity=-2,
    since="7.0.0",
    complexity="O(N) for N commands",
    summary="Show latency histograms of commands",
    syntax="[command...]",
)
def latency_histogram(call: Call, stats: Stats) -> Reply:
    requested = [find(name) for name in call.args[2:]]
    called = stats.commands_called()
    return {
        spec.name.encode(): {b"calls": each.times.count, b"histogram_usec": each.times.histogram()}
        for spec, each in called.items()
        if each.times.count and (not call.args[2:] or _is_one_of(spec, requested))
    }


def _is_one_of(spec: Spec, requested: list[Spec | None]) -> bool:
    """Returns whether the command `spec` is one of the `requested` commands, or a subcommand of one."""
    return any(each is not None and (spec is each or spec in each.subcommands.values()) for each in requested)


declare_help(
    "LATENCY",
    "2.8.13",
    ("DOCTOR", "Explain the latency spikes and what to do about them."),
    ("GRAPH <event>", "Draw the spikes of <event>."),
    ("HISTORY <event>", "List the spikes of <event>: Unix time and milliseconds."),
    ("LATEST", "Show the last spike of each event."),
    ("RESET [<event> ...]", "Clear the spikes of these events, or of all."),
    ("HISTOGRAM [COMMAND ...]", "Show latency histograms of these commands, or of all."),
)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")


# --- the slow log ---


container("SLOWLOG", group="server", since="2.2.12", summary="Inspect the slow log")

_slowlog = partial(command, kind="server", flags="admin loading stale", group="server", since="2.2.12")


@_slowlog(
    "SLOWLOG|GET",
    arity=-2,
    tips="request_policy:all_nodes nondeterministic_output",
    complexity="O(N) for N entries",
    summary="Show the newest entries of the slow log",
    syntax="[count:integer]",
    history=("4.0.0 Returns the client's address and name",),
)
def slowlog_get(call: Call, timekeeper: Timekeeper) -> Reply:
    at_most(call, 3)
    count = _DEFAULT_SLOWLOG_COUNT
    if len(call.args) == 3:
        count = at_least(-1, call.args[2], "count should be greater than or equal to -1")
    entries = timekeeper.slowlog.newest(count)
    return [[e.id, e.at_s, e.micros, e.args, e.address, e.name] for e in entries]


@_slowlog(
    "SLOWLOG|LEN",
    arity=2,
    tips="request_policy:all_nodes response_policy:agg_sum nondeterministic_output",
    summary="Count the entries of the slow log",
)
def slowlog_len(call: Call, timekeeper: Timekeeper) -> Reply:
    return len(timekeeper.slowlog)


@_slowlog(
    "SLOWLOG|RESET",
    arity=2,
    complexity="O(N) for N entries",
    tips="request_policy:all_nodes response_policy:all_succeeded",
    summary="Empty the slow log",
)
def slowlog_reset(call: Call, timekeeper: Timekeeper) -> Reply:
    timekeeper.slowlog.clear()
    return OK


declare_help(
    "SLOWLOG", "6.2.0",
    ("GET [<count>]", ("Show the newest <count> entries, 10 by default, or all for -1. An entry\n"
                      "has an ID, the Unix time, the microseconds that the command took, its arguments,\n"
                      "and the address and name of the client.")),
    ("LEN", "Count the entries."),
    ("RESET", "Delete all entries."),
)  # fmt: skip
