"""The supervisor of `respkv cluster --processes`, which also restarts nodes and adopts those of a killed supervisor.

A node that exits is restarted with exponential backoff, unless it was removed from the cluster or a restart cannot
help: its configuration is invalid, or it has refused its data directory. The supervisor exits if no node is left, or if
all nodes are down and none has ever responded.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from respkv.admin.client import Address
from respkv.cli import banner
from respkv.cli.process import running_pid
from respkv.cli.supervisor import Process, Supervisor, is_port_in_use, last_line, print_block, say
from respkv.config import Config
from respkv.constants.tunables import Tunables
from respkv.node.identity.manifest import WRONG_DIRECTORY
from respkv.system import platform
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.text.address import HostPort

BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
STABLE_S: Final = 60.0  # the backoff is reset after a node has run for this long
_CONFIG_ERROR_STATUS: Final = 2
_REFUSED: Final = re.compile(rf"cause\W+{WRONG_DIRECTORY}")  # in a log line of either format


@dataclass
class Backoff:
    """The restart schedule of one node. `due_at` is None unless a restart is pending. Times are monotonic."""

    started_at: float = 0.0
    delay_s: float = 0.0
    due_at: float | None = None

    def started(self, now: float) -> None:
        self.started_at, self.due_at = now, None

    def failed(self, now: float) -> None:
        is_stable = now - self.started_at >= STABLE_S
        self.delay_s = BACKOFF_MIN_S if is_stable else min(max(BACKOFF_MIN_S, 2 * self.delay_s), BACKOFF_MAX_S)
        self.due_at = now + self.delay_s


class _Adopted:
    """A node that an earlier supervisor started. It is not a child process, so its exit status is reported as 0."""

    def __init__(self, pid: int, directory: Path) -> None:
        self.pid = pid
        self._config_file = str(directory / "respkv.toml")

    def poll(self) -> int | None:
        """Returns None while the process runs. The command line distinguishes it from one that has reused its pid."""
        return None if self._config_file in (platform.command_line(self.pid) or ()) else 0

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, number)

    def wait(self) -> int:
        """Returns at once: only a parent can wait for a process, and it has exited or been killed by now."""
        return 0


class MachineSupervisor(Supervisor):
    """Keeps the nodes of one machine running. `machine` is their common configuration."""

    def __init__(
        self,
        configs: dict[Path, Config],
        machine: Config,
        removed: Iterable[str],
        environ: Mapping[str, str],
        tunables: Tunables,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        super().__init__(configs, machine.cluster, removed, environ, tunables, clock)
        self._shared = Address.local(machine.bind_addresses[0], machine.shared_port)
        self._backoffs = {process.name: Backoff() for process in self._processes}

    def _start(self, process: Process) -> None:
        self._backoffs[process.name].started(self._now())
        pid = running_pid(process.directory)
        if pid is not None and (adopted := _Adopted(pid, process.directory)).poll() is None:
            say(f"{process.name} is already running as process {pid}: adopted")
            process.child = adopted
        elif is_port_in_use(process.address):
            self._schedule_restart(process, f"port {process.address} is already in use")
        elif error := self._spawn(process):
            self._schedule_restart(process, f"cannot start ({error})")

    def _schedule_restart(self, process: Process, reason: str) -> None:
        backoff = self._backoffs[process.name]
        backoff.failed(self._now())
        say(f"{process.name}: {reason}; restarting in {backoff.delay_s:g} s")

    def _report_down(self, process: Process, status: int) -> None:
        line = last_line(process.log)
        if isinstance(process.child, _Adopted):
            say(f"{process.name} down; see {process.log}")
        else:
            super()._report_down(process, status)
            if status > 0 and process.ever_up:
                say(f"{process.name} last log line: {line}")
        if status == _CONFIG_ERROR_STATUS or (status >= 0 and _REFUSED.search(line)):
            say(f"{process.name} is not restarted: correct its configuration or directory, and run this command again")
        else:
            self._schedule_restart(process, "exited")

    def _poll_nodes(self) -> None:
        for process in self._processes:
            due_at = self._backoffs[process.name].due_at
            if due_at is not None and due_at <= self._now() and process.name not in self._removed:
                self._start(process)
        super()._poll_nodes()

    def _has_nodes(self) -> bool:
        is_restarting = any(self._backoffs[process.name].due_at is not None for process in self._processes)
        return super()._has_nodes() or (is_restarting and any(process.ever_up for process in self._processes))

    def _waiting_for(self) -> list[str]:
        waiting = [f"{process.name} to respond" for process in self._processes if not process.up]
        waiting += [f"{each.name} ({each.status.not_ready})" for each in self._processes if each.status.not_ready]
        return waiting or ([] if is_port_in_use(self._shared) else [f"port {self._shared.port} to open"])

    def _is_ready(self) -> bool:
        return bool(self._processes) and not self._waiting_for()

    def _report_ready(self) -> None:
        say(f"ready: {self._describe_cluster()}" if self._membership() else "ready")
        configs = [process.running_config for process in self._processes]
        text = banner.for_machine(configs, HostPort(self._shared.host, self._shared.port))
        note = "CONFIG SET and SHUTDOWN need a process's own port. Ctrl-C stops the processes."
        print_block(self._processes, f"{text}\n\n{note}")
