"""Starts nodes by forking a process that has imported their modules, which is most of the cost of a start.

A forked node is a child of the test's process and runs `respkv.__main__`. It has the resource limits, umask, locale,
hash seed and /proc command line of its fork server. `tests/conftest.py` decides which tests fork nodes.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import runpy
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_SERVERS = 5  # used in turn, so that the nodes of a cluster usually have different hash seeds


class _Adopted(subprocess.Popen[bytes]):
    """Controls a child process that is already running. It overrides private members so that nothing is spawned."""

    def __init__(self, pid: int, arguments: Sequence[str]) -> None:
        super().__init__(arguments)
        self.pid, self._child_created = pid, True

    def _execute_child(self, *_arguments: object) -> None:
        pass


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class ForkServers:
    """The fork servers of one test process. Each starts on first use, and ends when its standard input is closed."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._environment = dict(os.environ)  # before a test changes it
        self._started = ExitStack()
        self._idle: deque[subprocess.Popen[str]] = deque()
        self._lock = threading.Lock()

    def _start_server(self) -> subprocess.Popen[str]:
        server = subprocess.Popen(
            [sys.executable, "-m", __name__, "respkv"],  # `running_pid` recognizes a node by this word
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[2],
            env=self._environment,
        )
        return self._started.enter_context(server)

    def can_fork(self) -> bool:
        """Whether forking is enabled, and the test has changed no variable that takes effect as Python starts."""
        changed = os.environ.items() ^ self._environment.items()
        return self.is_enabled and not any(name.startswith(("PYTHON", "LD_")) for name, _ in changed)

    def fork(self, arguments: Sequence[str], environment: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
        """Runs `python -m respkv ARGUMENTS`, and appends its output to `log`."""
        log.touch()  # the test may read it before the node has opened it
        with self._lock, _adopting_orphans():
            server = self._idle.popleft() if len(self._idle) == _SERVERS else self._start_server()
            print(json.dumps([arguments, environment, log], default=os.fspath), file=server.stdin, flush=True)
            pid = server.stdout.readline()
            assert server.stdout.readline() == "adopted\n", "the fork server has ended"
            self._idle.append(server)  # not after an exception, which may leave a reply unread
        return _Adopted(int(pid), arguments)

    def close(self) -> None:
        self._started.close()


FORK_SERVERS = ForkServers()


def _fork_for_each_request() -> str:
    """Forks twice for each request, so that the test's process adopts the node. Returns only in a node."""
    for request in sys.stdin:
        if os.fork() == 0:
            if (pid := os.fork()) == 0:
                return request
            print(pid, flush=True)
            os._exit(0)
        os.wait()
        print("adopted", flush=True)
    sys.exit()


def _main() -> None:
    import_module("respkv.cli")
    import_module("respkv.node.node")
    gc.freeze()  # as a node does after its imports
    arguments, environment, log = json.loads(_fork_for_each_request())
    with open(os.devnull) as nothing, open(log, "a") as output:
        for number, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), number)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = arguments
    runpy.run_module("respkv", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
