"""The Pub/Sub events of the Sentinel port, in the format of Redis Sentinel.

    channel           message
    ----------------  ------------------------------------------------------
    +switch-master    name old-host old-port new-host new-port
    +slave            slave host:port host port @ name master-host master-port
    +sentinel         sentinel id host port @ name master-host master-port
    +sdown, -sdown    either of the last two, or: master name host port

Events are the differences between the records that a subscriber would have been sent before and after a change.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from respkv.server.sentinel.records import SentinelRecords
from respkv.server.session.session import Session
from respkv.text.address import HostPort

CHANNELS: Final = (b"+switch-master", b"+slave", b"+sentinel", b"+sdown", b"-sdown")

Event = tuple[bytes, bytes]
"""A channel and a message."""


class _Instance(NamedTuple):
    """A replica or another sentinel. Its fields start the messages about it."""

    role: bytes
    name: bytes
    host: bytes
    port: bytes


class EventSource:
    """Produces the events of one subscriber, starting from the state of the cluster at its creation."""

    def __init__(self, records: SentinelRecords, client: Session) -> None:
        self._records = records
        self._client = client
        self._master = records.master_address(client)  # the last one that this node has named
        self._is_master_down = False
        self._is_up = self._instances()

    def poll(self) -> list[Event]:
        """Returns the events since the last call."""
        name, old, new = self._records.name, self._master, self._records.master_address(self._client)
        was_down, self._is_master_down = self._is_master_down, new is None
        if new is None:  # this node is not ready, so it cannot judge the others
            return [] if old is None or was_down else [(b"+sdown", b"master %b %b" % (name, _words(old)))]
        events = []
        if new != old:
            events.append((b"+switch-master", b"%b %b %b" % (name, _words(old or new), _words(new))))
            # As in Redis, all replicas are announced again. node-redis reacts to that, but not to +switch-master.
            self._is_up = {each: is_up for each, is_up in self._is_up.items() if each.role != b"slave"}
            self._master = new
        elif was_down:
            events.append((b"-sdown", b"master %b %b" % (name, _words(new))))
        return events + list(self._instance_events(b"%b %b" % (name, _words(new))))

    def _instance_events(self, master: bytes) -> Iterator[Event]:
        was_up, self._is_up = self._is_up, self._instances()
        # An instance that has left the cluster is reported as down, so that its clients move.
        for instance, is_up in (dict.fromkeys(was_up, False) | self._is_up).items():
            message = b"%b @ %b" % (b" ".join(instance), master)
            if instance not in was_up:
                yield b"+" + instance.role, message
            if is_up != was_up.get(instance, True):
                yield b"-sdown" if is_up else b"+sdown", message

    def _instances(self) -> dict[_Instance, bool]:
        """Returns whether each replica and each other sentinel is up."""
        records, client = self._records, self._client
        by_role = {b"slave": records.replica_records(client), b"sentinel": records.sentinel_records(client)}
        return {
            _Instance(role, each[b"name"], each[b"ip"], each[b"port"]): b"s_down" not in each[b"flags"]
            for role, listed in by_role.items()
            for each in listed
        }


def _words(address: HostPort) -> bytes:
    return f"{address.host} {address.port}".encode()
