"""`respkv.Server`: runs a node in a child process that exits with the calling program.

The node's standard input is a socket to which the program never writes. When the program exits for any reason, the
kernel closes the socket and the node stops. A fork of the program may keep the socket open, so the node also checks its
parent's process id.

The node reports on the same socket that it is loading its data or has started, so startup does not depend on passwords,
TLS or ACL rules. Secret options reach it through its environment, because every user of the machine can read its
arguments.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import quote

from respkv.admin.client import Address
from respkv.config import ConfigError, load, options
from respkv.config.environment import is_foreign_password
from respkv.constants.tunables import Tunables
from respkv.fileio.disk import make_directory
from respkv.system import launch
from respkv.system.clock import SYSTEM_CLOCK, Clock

if TYPE_CHECKING:
    import redis
    import redis.asyncio

HOST: Final = "127.0.0.1"
LOG: Final = "respkv.log"
# Temporary directories are often on a small tmpfs, where the default headroom would reject every write.
_TEMPORARY_OPTIONS: Final = {"disk-headroom-bytes": "16mb", "journal-segment-bytes": "4mb"}
_TRIES: Final = 5  # attempts with new ports, in case another process takes one first
_POLL_S: Final = 1.0
_LOADING: Final = b"0"
_STARTED: Final = b"1"
_open_channels: set[socket.socket] = set()  # keeps a node running when its `Server` is garbage collected


class ServerError(Exception):
    """The server failed to start. The message is its error output."""


class Server:
    """A Redis-protocol server in a child process. It is ready when the constructor returns.

    Stop it with `stop`, or use it as a context manager:

        with respkv.Server() as server:
            redis.Redis.from_url(server.url).set("greeting", "hello")

    Args:
        directory: the data directory. By default a temporary one is used, and removed when the server stops.
        port: the client port; 0 picks a free one.
        sentinel_port: the port for Redis Sentinel clients; True picks a free one. By default there is none.
        options: any option of docs/reference/options.md, such as `maxmemory="100mb"` or `engine="rocksdb"`. A
            multi-word or multi-line value may be a list, and None leaves an option unset. `dir` is an alias of
            `directory`.

    Raises:
        ServerError: the server failed to start.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str] | None = None,
        *,
        port: int = 0,
        sentinel_port: int | None = None,
        **options: Any,
    ) -> None:
        directory = options.pop("dir", directory)
        self._is_temporary = directory is None
        self.directory = Path(tempfile.mkdtemp(prefix="respkv-") if directory is None else directory)
        self.port = port
        self._picks_sentinel_port = sentinel_port is True
        self.sentinel_port = 0 if self._picks_sentinel_port else sentinel_port or 0
        self._options = {name.replace("_", "-"): _text(value) for name, value in options.items() if value is not None}
        if self._is_temporary and "include" not in self._options:  # flags would override an included file
            self._options = _TEMPORARY_OPTIONS | self._options
        self._picks_port = port == 0
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None
        self._parent_pid = os.getpid()
        self._tunables = Tunables.from_environment()
        self.start()

    @property
    def url(self) -> str:
        """The URL for clients: `redis://127.0.0.1:port`, or `unix://path` if `unixsocket` is set.

        It includes the password if `requirepass` is set.
        """
        return self._url(self._config.requirepass)

    def _url(self, password: str = "") -> str:
        path, address = self._config.unixsocket, Address.local(self._config.bind_addresses[0], self.port)
        login = f":{quote(password, safe='')}@" if password else ""
        return f"redis://{login}{address}" if path is None else f"unix://{login}{path.absolute()}"

    @property
    def address(self) -> Address:
        """The TCP address and credentials, for `respkv.admin.client.Client`, the client of the command-line tools."""
        config = self._config
        address = Address.local(config.bind_addresses[0], self.port)
        return replace(address, password=config.requirepass).of_node(config)

    def client(self, **options: Any) -> redis.Redis:
        """Returns a redis-py client, created with `options`. Raises ImportError if redis-py is not installed."""
        import redis

        return redis.Redis.from_url(self._url() if "password" in options else self.url, **options)

    def async_client(self, **options: Any) -> redis.asyncio.Redis:
        """Returns an asyncio redis-py client, created with `options`. Raises ImportError like `client`."""
        import redis.asyncio

        return redis.asyncio.Redis.from_url(self._url() if "password" in options else self.url, **options)

    def start(self) -> None:
        """Restarts the server on the same port after `stop`; does nothing while it is running.

        The data of a temporary directory does not survive `stop`.
        """
        if self._process is not None and self._process.poll() is None:
            return
        try:
            self._start()
        except (OSError, ConfigError) as error:
            self.stop()
            raise ServerError(str(error)) from None
        except BaseException:  # including KeyboardInterrupt
            self.stop()
            raise

    def _start(self) -> None:
        for tries_left in reversed(range(_TRIES)):
            *ports, spare = _free_ports(self.port)
            sentinel_port = self.sentinel_port or (spare if self._picks_sentinel_port else 0)
            try:
                self._launch([*ports, sentinel_port])
            except ServerError as error:
                picks = self._picks_port or self._picks_sentinel_port
                if not (tries_left and picks and "Address already in use" in str(error)):
                    raise
                self.port = 0 if self._picks_port else self.port
                self.sentinel_port = 0 if self._picks_sentinel_port else self.sentinel_port
            else:
                self.port, self.sentinel_port = ports[0], self._config.sentinel_port
                return

    def _launch(self, ports: list[int]) -> None:
        self._end_process()
        names = ("port", "cluster-port", "peer-port", "sentinel-port")
        given = {"dir": str(self.directory), **dict(zip(names, map(str, ports), strict=True)), **self._options}
        self._config = load(environ={}, flags=given)
        self.directory = self._config.dir.absolute()  # `~` is expanded, and a later chdir has no effect
        make_directory(self.directory)
        flags, environment = _flags_and_environment(given)
        temporary = str(self.directory) if self._is_temporary else ""
        log = self.directory / LOG
        self._channel, theirs = socket.socketpair()
        _open_channels.add(self._channel)
        with theirs, log.open("ab") as output:
            log_offset = output.tell()
            self._process = process = subprocess.Popen(
                launch.command("respkv.embedded", temporary, "server", *flags),
                stdin=theirs.fileno(), stdout=output, stderr=output, start_new_session=True, env=environment,
            )  # fmt: skip
        if not _wait_until_started(process, self._channel, self._tunables.embedded_start_timeout_s):
            logged = log.read_bytes()[log_offset:].decode(errors="replace").strip()
            raise ServerError(logged or f"the node exited with status {process.returncode}")

    def stop(self) -> None:
        """Stops the node and waits for it; acknowledged writes are on disk. A node that has not exited after
        30 seconds is killed. Does nothing in a process that the program has forked."""
        if os.getpid() != self._parent_pid:
            return
        self._end_process()
        if self._is_temporary:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _end_process(self) -> None:
        if (process := self._process) is not None:
            process.terminate()
            process.send_signal(signal.SIGCONT)  # a suspended process does not handle SIGTERM
            try:
                process.wait(self._tunables.embedded_stop_timeout_s)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        if self._channel is not None:
            self._channel.close()
            _open_channels.discard(self._channel)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<respkv.Server {self._url()}>"


def _text(value: object) -> str:
    """Formats an option's value as text: `yes` or `no` for a boolean, and one item per line for a list."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "\n".join(map(str, value)) if isinstance(value, (list, tuple)) else str(value)


def _flags_and_environment(given: dict[str, str]) -> tuple[list[str], dict[str, str]]:
    """Converts options, keyed by flag name, to the node's flags and environment. Secrets go into the environment."""
    variables = {option.flag[2:]: option.variable for option in options().values() if option.secret}
    # A variable such as REDIS_PASSWORD is meant for the program's own clients.
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.upper().startswith("RESPKV_") and not is_foreign_password(name, value)
    }
    flags = [f"--{name}={value}" for name, value in given.items() if name not in variables]
    return flags, inherited | {variables[name]: value for name, value in given.items() if name in variables}


def _wait_until_started(
    process: subprocess.Popen[bytes], channel: socket.socket, timeout_s: float, clock: Clock = SYSTEM_CLOCK
) -> bool:
    """Waits until the node reports on `channel` that it has started; returns False if it exits instead.

    Raises ServerError if it reports nothing for `timeout_s`.
    """
    deadline = clock.now() + timeout_s
    channel.settimeout(_POLL_S)  # a fork of the program may hold the other end open after the node has exited
    while process.poll() is None:
        if clock.now() > deadline:
            raise ServerError(f"the node did not start within {timeout_s:g} seconds")
        with suppress(TimeoutError, subprocess.TimeoutExpired):
            if (report := channel.recv(1)) == _STARTED:
                return True
            if report == _LOADING:
                deadline = clock.now() + timeout_s
            else:
                process.wait(_POLL_S)
    return False


def _free_ports(requested_port: int) -> list[int]:
    """Returns values for the four options `port`, `cluster-port`, `peer-port` and `sentinel-port`.

    The first is `requested_port` unless that is 0; all others are ports that are free now.
    """
    with ExitStack() as sockets:
        found = [requested_port] if requested_port else []
        while len(found) < 4:
            free = sockets.enter_context(socket.create_server((HOST, 0)))
            found.append(free.getsockname()[1])
    return found


def _exit_with_parent(parent_pid: int, temporary: str | None) -> None:
    """Stops this node once its parent has exited or closed the socket that is the node's standard input.

    With a `temporary` directory no graceful shutdown is needed, so the process replaces itself at once with one that
    removes the directory.
    """
    while os.getppid() == parent_pid:
        if select.select([sys.stdin], [], [], _POLL_S)[0]:  # the socket is closed
            break
    if temporary is None:
        os.kill(os.getpid(), signal.SIGTERM)
    else:
        launch.exit_removing(temporary, status=0)


def _main(words: list[str]) -> int:
    """Runs the node. `words` are the temporary directory (empty if there is none), "server" and the flags."""
    temporary, _, *flags = words
    threading.Thread(target=_exit_with_parent, args=(os.getppid(), temporary or None), daemon=True).start()
    from respkv.cli import server
    from respkv.cli.output import refuse
    from respkv.reporting import suggestions

    def report(state: bytes) -> None:
        with suppress(OSError):  # the program has ended
            os.write(sys.stdin.fileno(), state)

    try:
        given = dict(flag.removeprefix("--").split("=", 1) for flag in flags)
        with suggestions.command_line():  # without its address, a suggested command would go to another server
            return server.run(given, partial(report, _STARTED), partial(report, _LOADING))
    except ConfigError as error:
        return refuse(error)


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1:]))
