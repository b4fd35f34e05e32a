"""Asks Redis Sentinels for their master.

A Sentinel that has missed a failover still names the old master, which may not know of it either. All Sentinels are
therefore asked, also those that the user has not listed, and the highest configuration epoch decides.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from respkv.admin.client import Address, Client, ClientError, as_dict, error_code
from respkv.admin.concurrency import QUERIES_IN_FLIGHT
from respkv.admin.probe import ANSWER_S
from respkv.replies.errors import is_unknown_command
from respkv.text.printable import printable

SENTINEL_AUTH_VARIABLE: Final = "RESPKVCLI_SENTINEL_AUTH"
LOGIN_REMEDY: Final = f"a Sentinel with a login of its own needs {SENTINEL_AUTH_VARIABLE}, and perhaps --sentinel-user"
NO_MASTER: Final = "MASTERDOWN"
"""The code of a ClientError that says that no server is known to have the current data."""
_DOWN: Final = frozenset((b"s_down", b"disconnected"))


@dataclass(frozen=True)
class SentinelOptions:
    """What to ask Sentinels for, and how to log in there.

    Attributes:
        master_name: may be empty if they monitor only one master.
        user, password: without a `password`, the login is that of the master.
    """

    master_name: str = ""
    user: str = ""
    password: str = field(default="", repr=False)

    def login(self, master: Address) -> tuple[str, str]:
        """Returns the user and the password for the Sentinels, given an address with the login of the `master`."""
        return (self.user, self.password) if self.password else (self.user or master.user, master.password)


NO_OPTIONS: Final = SentinelOptions()


class _Answer(NamedTuple):
    """What one Sentinel knows. `peers` are the other Sentinels of the master."""

    name: bytes
    master: Address
    epoch: int
    peers: list[Address]
    reaches_majority: bool


def is_sentinel(address: Address, options: SentinelOptions) -> bool:
    """Whether the server is a Sentinel. Raises ClientError if it does not answer."""
    if not may_be_sentinel(address):
        return False
    if options.password:  # then a Sentinel must not get the master's
        return True
    with Client(replace(address, password=""), ANSWER_S) as server:
        user, password = options.login(address)
        if password and error_code(_refusal(server, "ECHO", "")) == "NOAUTH":  # a proxy may refuse QUIT too
            _refusal(server, "AUTH", *filter(None, [user]), password)
        return is_unknown_command(_refusal(server, "ECHO", ""))


def may_be_sentinel(address: Address) -> bool:
    """Whether the server responds like a Sentinel to a client without a login. Raises ClientError.

    A Sentinel has SENTINEL, but neither ECHO nor QUIT. Valkey answers NOAUTH even to a command that it lacks, but its
    data servers accept QUIT without a login.
    """
    with Client(replace(address, password=""), ANSWER_S) as server:
        echo = _refusal(server, "ECHO", "")
        is_locked = error_code(echo) == "NOAUTH"
        if not (is_locked or is_unknown_command(echo)) or is_unknown_command(_refusal(server, "SENTINEL", "MASTERS")):
            return False
        return not is_locked or _refusal(server, "QUIT") is not None


def _refusal(server: Client, *command: str) -> ClientError | None:
    try:
        server.call(*command)
    except ClientError as error:
        if not error.code:
            raise
        return error
    return None


class Sentinels:
    """The Sentinels of one master. The `listed` addresses have the master's login and TLS options."""

    def __init__(self, listed: Sequence[Address], options: SentinelOptions) -> None:
        self._known = list(dict.fromkeys(listed))
        self._listed = tuple(self._known)
        self._options = options
        self._name = options.master_name.encode(errors="surrogateescape")

    def master(self) -> Address:
        """Returns the address that they name. Raises ClientError."""
        replies = self._ask_all(self._known)
        peers = [peer for each in replies.values() if isinstance(each, _Answer) for peer in each.peers]
        replies |= self._ask_all([peer for peer in dict.fromkeys(peers) if peer not in replies])
        answers = [each for each in replies.values() if isinstance(each, _Answer)]
        if not answers:
            failures = {address: each for address, each in replies.items() if isinstance(each, ClientError)}
            reasons = ", ".join(f"{address} ({each})" for address, each in failures.items())
            raise ClientError(f"no Sentinel names the master: {reasons}", NO_MASTER)
        if len({each.name for each in answers}) > 1:
            raise ClientError("the Sentinels monitor different masters; choose one with --sentinel-master", "ERR")
        self._name, self._known = answers[0].name, list(dict.fromkeys([*self._listed, *peers]))
        epoch = max(each.epoch for each in answers)
        if not any(each.reaches_majority for each in answers):
            raise ClientError(
                "no Sentinel reaches a majority of the others, so they may have missed a failover; start the others, "
                "or give the master's own address",
                NO_MASTER,
            )
        masters = list(dict.fromkeys(each.master for each in answers if each.epoch == epoch))
        if len(masters) > 1:
            raise ClientError(f"the Sentinels name different masters: {', '.join(map(str, masters))}", NO_MASTER)
        return masters[0]

    def _ask_all(self, addresses: Sequence[Address]) -> dict[Address, _Answer | ClientError]:
        with ThreadPoolExecutor(QUERIES_IN_FLIGHT) as pool:
            return dict(zip(addresses, pool.map(self._ask, addresses), strict=True))

    def _ask(self, address: Address) -> _Answer | ClientError:
        try:
            with Client(replace(address, password=""), ANSWER_S) as sentinel:
                record = self._select(self._masters(sentinel, address))
                # During a failover, the record has the new epoch but still the old address.
                named = sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", record[b"name"])
                peers = [as_dict(each) for each in sentinel.call("SENTINEL", "SENTINELS", record[b"name"])]
        except ClientError as error:
            return error
        if named is None:
            return ClientError("it is not ready")
        connected = 1 + sum(_DOWN.isdisjoint(each[b"flags"].split(b",")) for each in peers)
        return _Answer(
            record[b"name"],
            replace(address, host=named[0].decode(), port=int(named[1])),
            int(record.get(b"config-epoch", 0)),
            [replace(address, host=each[b"ip"].decode(), port=int(each[b"port"])) for each in peers],
            reaches_majority=2 * connected > 1 + len(peers),
        )

    def _masters(self, sentinel: Client, address: Address) -> list[Any]:
        """Returns the records of all monitored masters. It logs in only if needed: an open Sentinel refuses AUTH."""
        try:
            return list(sentinel.call("SENTINEL", "MASTERS"))
        except ClientError as error:
            if error.code not in ("NOAUTH", "NOPERM"):
                raise
        if not may_be_sentinel(address):  # a data server may be listed too, or have taken over a Sentinel's address
            raise ClientError("it is not a Sentinel", "ERR")
        user, password = self._options.login(address)
        if refusal := _refusal(sentinel, "AUTH", *filter(None, [user]), password):
            raise ClientError(f"it refuses the login; {LOGIN_REMEDY}", refusal.code)
        return list(sentinel.call("SENTINEL", "MASTERS"))

    def _select(self, masters: list[Any]) -> dict[bytes, Any]:
        records = {record[b"name"]: record for record in map(as_dict, masters)}
        if self._name in records or (len(records) == 1 and not self._name):
            return records[self._name or next(iter(records))]
        names = ", ".join(f"'{printable(name)}'" for name in sorted(records)) or "no master"
        raise ClientError(f"it monitors {names}; choose with --sentinel-master", "ERR")
