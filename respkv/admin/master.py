"""Finds the server that has the current data, among those that a user has named, and follows its failover.

| The user names            | The server is                                                              |
| ------------------------- | -------------------------------------------------------------------------- |
| Sentinels                 | the master that they name                                                  |
| several Redis servers     | the only master among them; two masters cannot tell which one is deposed   |
| nodes of a cluster        | the first that is ready, as for every tool                                 |
| one server                | that one; if it is a replica, only its master knows whether it is current  |
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, TypeVar

from respkv.admin.client import Address, Client, ClientError, as_dict, is_transient, parse_info
from respkv.admin.concurrency import QUERIES_IN_FLIGHT
from respkv.admin.probe import ANSWER_S, first_answering
from respkv.admin.sentinels import NO_MASTER, NO_OPTIONS, SentinelOptions, Sentinels, is_sentinel
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables

_FIXED_TIMEOUT_S: Final = 60.0  # there is no other server to turn to
_CHAIN_MAX: Final = 8  # replicas of replicas; a longer chain is a cycle

T = TypeVar("T")


class ReplicationState(NamedTuple):
    """A master's place in its history. It shares the offsets before `fork_offset` with the history `previous_id`."""

    id: bytes
    offset: int
    previous_id: bytes
    fork_offset: int

    @classmethod
    def of(cls, info: dict[str, str]) -> ReplicationState:
        ids = (info.get(name, "").encode() for name in ("master_replid", "master_replid2"))
        return cls(next(ids), int(info.get("master_repl_offset", 0)), next(ids), int(info.get("second_repl_offset", 0)))


class Master:
    """The server that `listed` stands for. The constructor and all methods may raise ClientError.

    `report` receives a line whenever the choice is not obvious.

    Attributes:
        address: the server that was found last.
        can_move: a failover changes the address.
        problem: why the last search has failed; empty if it has not.
    """

    def __init__(
        self,
        listed: Sequence[Address],
        options: SentinelOptions = NO_OPTIONS,
        report: Callable[[str], None] = lambda _text: None,
        tunables: Tunables = DEFAULT_TUNABLES,
    ) -> None:
        self.address = listed[0]
        self.can_move = False
        self.problem = ""
        self._listed = listed
        self._options = options
        self._report = report
        self._tunables = tunables
        self._sentinels: Sentinels | None = None
        self._lock = threading.Lock()  # a slow search must not overwrite the result of a later one
        self._trusts_replica = False

    def locate(self) -> Address:
        """Finds out what the listed servers are, and returns `address`. Without this call, the first one is used."""
        listed = self._listed
        if any(each is True for each in _ask_all(partial(is_sentinel, options=self._options), listed)):
            self._sentinels, self.can_move = Sentinels(listed, self._options), True
        elif len(listed) > 1:
            self.can_move = any(isinstance(each, dict) and _is_redis(each) for each in _ask_all(_info, listed))
        if self.can_move:
            self.address = self._search()
            self._report(f"using the master {self.address}")
        else:
            index, skipped = first_answering(listed)
            self.address = listed[index]
            if skipped:
                self._report(f"using {self.address} instead of {', '.join(skipped)}")
        return self.address

    @property
    def timeout_s(self) -> float:
        """How long to wait for a cheap reply."""
        return ANSWER_S if self.can_move else _FIXED_TIMEOUT_S

    def find(self) -> Address:
        """Updates `address`, and returns it."""
        if not self.can_move:
            return self.address
        with self._lock:
            try:
                found = self._search()
            except ClientError as error:
                self.problem = str(error)
                raise ClientError(self.problem, NO_MASTER) from None
            if found != self.address:
                self._report(f"the master has changed from {self.address} to {found}")
            self.address, self.problem = found, ""
            return found

    def _search(self) -> Address:
        if self._sentinels is None:
            return _only_master(self._listed)
        named = self._sentinels.master()
        try:
            role = _info(named).get("role", "master")
        except ClientError as error:
            if not is_transient(error):
                return named  # the tool reports a refused login
            raise ClientError(f"the Sentinels name {named}, which does not answer: {error}", NO_MASTER) from None
        if role != "master":
            raise ClientError(f"the Sentinels name {named}, which is a replica", NO_MASTER)
        return named

    @contextmanager
    def watching(self, on_found: Callable[[Address], None]) -> Iterator[None]:
        """Passes `address` to `on_found` after each periodic `find`, in a thread. A deposed master does not say so."""
        has_ended = threading.Event()

        def watch() -> None:
            while not has_ended.wait(self._tunables.import_retry_s):
                with suppress(ClientError):  # another thread's search may have found a new master
                    self.find()
                on_found(self.address)

        if self.can_move:
            threading.Thread(target=watch, daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()

    def waiting(self, action: Callable[[], T]) -> T:
        """Repeats `action` while it fails for lack of a master, for as long as a failover may take."""
        deadline = time.monotonic() + self._tunables.import_give_up_s
        while True:
            try:
                return action()
            except ClientError as error:
                may_pass = is_transient(error) if self.can_move else error.code == NO_MASTER
                if not may_pass or time.monotonic() >= deadline:
                    raise
            time.sleep(self._tunables.import_retry_s)

    def read(self, action: Callable[[Address], T]) -> T:
        """Calls `action` with the server, and again if that is no longer the master when it returns or fails."""
        while True:
            address = self.address
            try:
                result = action(address)
            except ClientError as error:
                if not is_transient(error) or self.waiting(self.find) == address:
                    raise
            else:
                if self.waiting(self.find) == address:
                    return result

    # -- replicas

    def state(self) -> ReplicationState:
        """Returns the state of the server or, if it is a replica, of the master at the head of its chain."""
        address = self.address
        with Client(address, self.timeout_s) as server:
            info = parse_info(server.text("INFO", "replication"))
        return ReplicationState.of(info if self._trusts_replica else _head_of(address, info))

    def require_current(self, on_incomplete: Callable[[str], None]) -> None:
        """If the server is a replica, waits until it has the writes that its master has now.

        If that cannot be confirmed, it calls `on_incomplete`, and trusts the replica from then on.
        """
        address = self.address
        info = _info(address, self.timeout_s)
        if not _is_redis(info) or info["role"] == "master":
            return
        try:
            self.waiting(partial(_check_caught_up, address, ReplicationState.of(_head_of(address, info))))
        except ClientError as error:
            on_incomplete(str(error))
            self._trusts_replica = True


def _ask_all(query: Callable[[Address], T], addresses: Sequence[Address]) -> list[T | ClientError]:
    def ask(address: Address) -> T | ClientError:
        try:
            return query(address)
        except ClientError as error:
            return error

    with ThreadPoolExecutor(QUERIES_IN_FLIGHT) as pool:
        return list(pool.map(ask, addresses))


def _info(address: Address, timeout_s: float = ANSWER_S) -> dict[str, str]:
    """Returns the fields of INFO. If that is denied, they are those that HELLO reveals."""
    with Client(address, timeout_s) as server:
        try:
            return parse_info(server.text("INFO"))
        except ClientError as error:
            if is_transient(error) or error.code == "NOAUTH":
                raise
        try:
            hello = as_dict(server.call("HELLO", "2"))
        except ClientError as error:
            if not error.code:
                raise
            return {}
    return {"role": hello[b"role"].decode(), "cluster_enabled": str(int(hello[b"mode"] == b"cluster"))}


def _is_redis(info: dict[str, str]) -> bool:
    """Whether the server is a master or a replica outside a cluster."""
    return "role" in info and "respkv_version" not in info and info.get("cluster_enabled") != "1"


def _only_master(listed: Sequence[Address]) -> Address:
    masters: dict[object, Address] = {}  # by run ID, because a server may be listed under two names
    others = []
    for address, info in zip(listed, _ask_all(_info, listed), strict=True):
        if isinstance(info, ClientError):
            others.append(f"{address} ({str(info).removeprefix(f'cannot connect to {address}: ')})")
        elif info.get("role") == "master":
            masters.setdefault(info.get("run_id", address), address)
        else:
            others.append(f"{address} (a replica)")
    if not masters:
        raise ClientError(f"no listed server is a master: {', '.join(others)}", NO_MASTER)
    if len(masters) > 1:
        raise ClientError(
            f"{' and '.join(map(str, masters.values()))} are masters; give only the one that clients use, or its "
            "Sentinels",
            NO_MASTER,
        )
    return next(iter(masters.values()))


def _head_of(address: Address, info: dict[str, str]) -> dict[str, str]:
    """Returns the INFO of the master at the head of a chain of replicas, given the `info` of the server."""
    problem = f"the replica {address} may lack writes"
    for _ in range(_CHAIN_MAX):
        if info.get("role", "master") == "master":
            return info
        if "master_host" not in info:
            raise ClientError(f"{problem}, which only INFO reveals; grant +info, or use its master", NO_MASTER)
        address = replace(address, host=info["master_host"], port=int(info["master_port"]))
        if info["master_link_status"] != "up":
            raise ClientError(f"{problem}, because it is cut off from the master {address}", NO_MASTER)
        try:
            with Client(address, ANSWER_S) as server:
                info = parse_info(server.text("INFO", "replication"))
        except ClientError as error:
            raise ClientError(f"{problem}, and the master {address} cannot be asked: {error}", NO_MASTER) from None
    raise ClientError(f"{problem}, because its chain of replicas has no master", NO_MASTER)


def _check_caught_up(replica: Address, goal: ReplicationState) -> None:
    state = ReplicationState.of(_info(replica))
    if state.id != goal.id or state.offset < goal.offset:
        raise ClientError(f"the replica {replica} has not caught up with its master", NO_MASTER)
