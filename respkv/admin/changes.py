"""A client for CLUSTER CHANGE, the command that plans, starts and reports membership changes.

It fails over to another member when the one that it uses is down, partitioned or removed. All requests are
idempotent.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from respkv.admin.addresses import standalone_addresses
from respkv.admin.client import Address, Client, ClientError
from respkv.constants.tunables import Tunables
from respkv.control.planning.planner import Plan
from respkv.control.status import ChangeStatus, ClusterStatus
from respkv.replies.errors import KnownError
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.text.printable import counted

POLL_S: Final = 0.25
COMMIT_TIMEOUT_S: Final = 20.0  # longer than a node waits for the outcome of a request

_Reply = TypeVar("_Reply", Plan, ClusterStatus)


def describe_step(change: ChangeStatus) -> str:
    """Describes a change's current step, such as `step 2 of 3`. A step moves one shard's replicas or some slots."""
    if change.is_cancelled:
        return "cancelling"
    return f"step {change.steps_done + 1} of {change.steps}" if change.steps_done < change.steps else "finishing"


def describe_progress(change: ChangeStatus) -> str:
    """Describes a membership change: its step, the slots and keys moved, its percentage and what it waits for."""
    slots = f", {change.slots_moved} of {change.slots} slots moved" if change.slots else ""
    keys = f", {counted(change.keys_copied, 'key')} copied" if change.keys_copied else ""
    reason = change.blocked_by or change.waiting_for
    return f"{describe_step(change)}{slots}{keys} ({change.percent}%)" + (f": {reason}" if reason else "")


class ChangeClient:
    """Sends each command to one member, over a new connection. Every method may raise ClientError.

    A command that waits for a change takes its time from `now` and `pause`, and so from `clock` and `sleep`.

    Attributes:
        address: the member that receives the next command.
    """

    def __init__(
        self,
        first: Address,
        tunables: Tunables,
        clock: Clock = SYSTEM_CLOCK,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self.address = first
        self.tunables = tunables
        self.now = clock.now
        self._sleep = sleep
        self._first = first
        self._first_host = ""  # the host of the first node according to the map
        self._members = [first]
        self._newest: ClusterStatus | None = None

    def status(self) -> ClusterStatus:
        """Returns the cluster status from the current member, and learns the other members' addresses from it.

        If that member has an older revision of the cluster map than was seen before, returns the earlier status and
        switches to the next member.
        """
        status = self._call(ClusterStatus, self.tunables.change_query_timeout_s, "STATUS")
        if self._newest is not None and status.revision < self._newest.revision:
            self.switch()
            return self._newest
        self._newest = status
        self._learn(status)
        return status

    def plan(self, words: list[str]) -> Plan:
        return self._call(Plan, self.tunables.change_query_timeout_s, "PLAN", *words)

    def confirm(self, plan: Plan, words: list[str]) -> Plan:
        return self._call(Plan, COMMIT_TIMEOUT_S, "CONFIRM", plan.token, *words)

    def pause(self) -> None:
        """Waits until the next poll or retry is due."""
        self._sleep(POLL_S)

    def switch(self) -> None:
        """Sends the following commands to the next member."""
        members = self._members
        following = members.index(self.address) + 1 if self.address in members else 0
        self.address = members[following % len(members)]

    def _learn(self, status: ClusterStatus) -> None:
        """Stores the members' addresses."""
        first = self._first
        self._first_host = self._first_host or next((each.host for each in status.nodes if each.id == status.node), "")
        members = standalone_addresses(status, first, self._first_host).values()
        # The first may be a proxy, or the only address that can be reached from here.
        self._members = list(dict.fromkeys([first, *members]))

    def _call(self, kind: type[_Reply], timeout_s: float, *words: str) -> _Reply:
        try:
            with Client(self.address, timeout_s, is_admin=True) as client:
                return msgspec.json.decode(client.text("CLUSTER", "CHANGE", *words), type=kind)
        except msgspec.DecodeError as error:
            raise ClientError(f"{self.address} sent an unexpected reply: {error}", "ERR") from None
        except ClientError as error:
            if KnownError.of(error) in (KnownError.UNKNOWN_SUBCOMMAND, KnownError.CLUSTER_DISABLED):
                text = f"{self.address} cannot change its membership: it is not a respkv node"
                raise ClientError(text, error.code) from None
            raise
