"""The switches that DEBUG subcommands set on a node."""

from dataclasses import dataclass


@dataclass(slots=True)
class DebugFlags:
    """Node-wide switches for tests. They are not persisted."""

    cron_paused: bool = False  # set by DEBUG PAUSE-CRON
    scripts_may_debug: bool = False  # set by DEBUG SET-DISABLE-DENY-SCRIPTS
