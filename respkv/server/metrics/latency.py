"""The latency monitor: records when, and for how long, the node was delayed, by event type.

Nothing is recorded while `latency-monitor-threshold` is 0. Each event type keeps its latest `SAMPLES_MAX` spikes, and
only the longest spike of any one second.

| event                            | cause                                                                      |
| -------------------------------- | -------------------------------------------------------------------------- |
| `command`, `fast-command`        | one command or transaction; `fast` commands should never be slow           |
| `aof-fsync-always`               | an fdatasync of the Raft journal, which delays writes but not reads        |
| `expire-cycle`                   | removing expired keys                                                      |
| `eviction-cycle`, `eviction-del` | choosing keys to evict; removing them                                      |
| `loop-stall`                     | anything else that made a timer of the event loop fire late                |
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from respkv.system.clock import Clock

SAMPLES_MAX: Final = 160
_GRAPH_COLUMNS: Final = 80
_GRAPH_ROWS: Final = 4
_GRAPH_CHARS: Final = "_o#"


class Sample(NamedTuple):
    at_s: int
    millis: int


class Event:
    """The latency spikes of one event type. `max_ms` is the all-time maximum."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self.max_ms = 0

    def add(self, at_s: int, millis: int) -> None:
        self.max_ms = max(self.max_ms, millis)
        if self.samples and self.samples[-1].at_s == at_s:
            millis = max(millis, self.samples.pop().millis)
        self.samples.append(Sample(at_s, millis))


class LatencyMonitor:
    """The latency spikes of all event types. A `threshold_ms` of 0 disables recording."""

    def __init__(self, clock: Clock) -> None:
        self._unix_s = clock.unix_s
        self.threshold_ms = 0
        self.events: dict[str, Event] = {}
        self._recorded_s = 0.0

    def note(self, event: str, seconds: float) -> None:
        """Records a spike of type `event` if `seconds` reaches the threshold."""
        millis = int(seconds * 1000)
        if 0 < self.threshold_ms <= millis:
            self.events.setdefault(event, Event()).add(int(self._unix_s()), millis)
            self._recorded_s += seconds

    def explains(self, seconds: float) -> bool:
        """Returns whether the spikes recorded since the last call account for at least half of a delay of `seconds`."""
        recorded, self._recorded_s = self._recorded_s, 0.0
        return 2 * recorded >= seconds

    def reset(self, names: list[str]) -> int:
        """Clears the named event types, or all if `names` is empty. Returns the number cleared."""
        cleared = [name for name in names or list(self.events) if self.events.pop(name, None) is not None]
        return len(cleared)


def graph(name: str, event: Event, now_s: int) -> str:
    """Draws the spikes as LATENCY GRAPH does in Redis: one column per spike, with its age at `now_s` below."""
    shown = list(event.samples)[-_GRAPH_COLUMNS:]
    highest, lowest = max(s.millis for s in shown), min(s.millis for s in shown)
    steps = _GRAPH_ROWS * len(_GRAPH_CHARS)
    heights = [min(steps - 1, (s.millis - lowest) * steps // max(1, highest - lowest)) for s in shown]
    floors = reversed(range(0, steps, len(_GRAPH_CHARS)))
    rows = ["".join(_graph_char(height - floor) for height in heights) for floor in floors]
    ages = [_age(now_s - s.at_s) for s in shown]
    rows += ["".join(age[i : i + 1] or " " for age in ages) for i in range(-1, max(map(len, ages)))]
    title = f"{name} - high {highest} ms, low {lowest} ms (all time high {event.max_ms} ms)"
    return "\n".join([title, "-" * _GRAPH_COLUMNS, *rows]) + "\n"


def _graph_char(height: int) -> str:
    if height < 0:
        return " "
    return _GRAPH_CHARS[height] if height < len(_GRAPH_CHARS) else "|"


def _age(seconds: int) -> str:
    for unit, name in ((86_400, "d"), (3600, "h"), (60, "m")):
        if seconds >= unit:
            return f"{seconds // unit}{name}"
    return f"{seconds}s"


def report(monitor: LatencyMonitor, slower_than_us: int) -> str:
    """Returns the text of LATENCY DOCTOR. `slower_than_us` is the value of `slowlog-log-slower-than`."""
    if not monitor.events:
        return _DISABLED if monitor.threshold_ms == 0 else _NO_SPIKES
    lines = [_OBSERVED, ""]
    lines += [_diagnosis(number, *each) for number, each in enumerate(monitor.events.items(), 1)]
    suggestions = [_ADVICE[name] for name in monitor.events if name in _ADVICE]
    if "command" in monitor.events and (slower_than_us < 0 or slower_than_us > monitor.threshold_ms * 1000):
        suggestions.append(f"Log the slow commands: CONFIG SET slowlog-log-slower-than {monitor.threshold_ms * 1000}.")
    if suggestions:
        lines += ["", "Advice:", "", *(f"- {advice}" for advice in suggestions)]
    return "\n".join(lines) + "\n"


def _diagnosis(number: int, name: str, event: Event) -> str:
    times = [sample.millis for sample in event.samples]
    average = sum(times) / len(times)
    deviation = sum(abs(millis - average) for millis in times) / len(times)
    period = (event.samples[-1].at_s - event.samples[0].at_s) / len(times)
    return (
        f"{number}. {name}: {len(times)} latency spikes, one every {period:.2f} s, {int(average)} ms on average "
        f"(mean deviation {int(deviation)} ms); all-time maximum {event.max_ms} ms."
    )


_DISABLED: Final = "The latency monitor is off. CONFIG SET latency-monitor-threshold <milliseconds> enables it.\n"
_NO_SPIKES: Final = "No latency spikes were recorded.\n"
_OBSERVED: Final = "Latency spikes were recorded for these events:"
_ADVICE: Final = {
    "command": "Check the slow log (SLOWLOG GET) for slow commands: each one blocks all clients of the node.",
    "fast-command": "Normally fast commands were slow, so the process is not getting enough CPU time. Reduce "
    "the load, look for noisy neighbours, or give the node a dedicated machine.",
    "aof-fsync-always": "Writes wait for the journal's fdatasync: use a faster disk, give the journal a dedicated one, "
    "or, if you can afford to lose the last second's writes in a power failure, set appendfsync to everysec.",
    "expire-cycle": "Many keys expire at the same moment: add jitter to their TTLs.",
    "eviction-cycle": "Many keys are evicted at once: raise maxmemory, or lower it in small steps.",
    "loop-stall": "The event loop was stalled by something other than a command: another process, or the node's "
    "background work. INFO persistence and the log show what it was doing.",
}
