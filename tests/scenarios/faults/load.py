"""Clients that keep sending commands while a scenario injects faults."""

from __future__ import annotations

import itertools
import random
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

import hiredis

from tests.sim.cluster import Sim
from tests.sim.sockets import Socket
from tests.support.write_log import WriteLog

POLL_S = 0.001
POLL_MAX_S = 0.05
THINK_S = 0.5  # the mean pause between two rounds of a client
BURST_S = 0.05  # how long a burst continues after a wait for progress

Round = Generator[Sequence[Sequence[Any]], list[Any], None]
_Client = TypeVar("_Client", bound="Client")


class Client:
    """A client of `node` that repeats `round`, and reconnects after a failure.

    It pauses between rounds, because each costs CPU time, except during a burst. A subclass counts its `acks`.
    """

    def __init__(self, sim: Sim, node: str, name: str) -> None:
        self.node = node
        self.name = name
        self.acks = self.reconnects = 0
        self.cluster_view = False
        self.is_stopping = False
        self.random = random.Random(name)
        self._sim = sim
        self._socket: Socket | None = None
        self._reader = hiredis.Reader()
        self._round: Round | None = None
        self._burst_until = 0.0
        self._pause = 0  # identifies the current pause, so that the timer of an interrupted one does nothing

    def round(self) -> Round:
        """Yields pipelines, and is sent the replies to each. There are fewer replies if the connection broke."""
        raise NotImplementedError

    @property
    def is_idle(self) -> bool:
        return self._round is None

    def burst(self, seconds: float) -> None:
        """Makes no pauses for `seconds` from now."""
        self._burst_until = self._sim.world.now + seconds
        if self.is_idle:
            self._begin(self._pause)

    def disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._reader = None, hiredis.Reader()

    def _later(self, seconds: float, action: Any, *args: Any) -> None:
        self._sim.world.at(self._sim.world.now + seconds, None, partial(action, *args))

    def _begin(self, pause: int) -> None:
        if pause != self._pause or self.is_stopping:
            return
        self._pause += 1
        if self._socket is None:
            if not self._sim[self.node].accepts_clients:
                self._later(POLL_MAX_S, self._begin, self._pause)
                return
            self._socket = self._sim.socket(self.node, cluster_view=self.cluster_view)
        self._round = self.round()
        self._continue(None)

    def _continue(self, replies: Any) -> None:
        try:
            commands = self._round.send(replies)
        except StopIteration:
            self._round = None
            is_burst = self._sim.world.now < self._burst_until
            self._later(self.random.uniform(0, 2 * (POLL_S if is_burst else THINK_S)), self._begin, self._pause)
        else:
            self._socket.sendall(b"".join(hiredis.pack_command(tuple(command)) for command in commands))
            self._later(POLL_S, self._poll, len(commands), [], POLL_S)

    def _poll(self, count: int, replies: list[Any], waited_s: float) -> None:
        self._reader.feed(self._socket.received)
        self._socket.received.clear()
        while (reply := self._reader.gets()) is not False:
            replies.append(reply)
        if len(replies) < count:
            if not self._socket.is_closed:
                seconds = min(waited_s / 2, POLL_MAX_S)
                self._later(seconds, self._poll, count, replies, waited_s + seconds)
                return
            self.disconnect()
            self.reconnects += 1
        self._continue(replies)


def wait_for_progress(sim: Sim, clients: Sequence[Client], acks: int = 10) -> None:
    """Waits until each client has `acks` more acknowledgements. Commands are then in flight for the next fault."""
    targets = [(client, client.acks + acks) for client in clients]
    for client in clients:
        client.burst(float("inf"))
    sim.run_until(lambda: all(client.acks >= target for client, target in targets), "the clients make progress")
    for client in clients:
        client.burst(BURST_S)


@contextmanager
def running(sim: Sim, clients: list[_Client], acks: int = 10) -> Iterator[list[_Client]]:
    """Runs `clients` during the block. Each has `acks` acknowledgements on entry, and completes its round on exit."""
    wait_for_progress(sim, clients, acks)
    yield clients
    for client in clients:
        client.is_stopping = True
    sim.run_until(lambda: all(client.is_idle for client in clients), "the clients have stopped")
    for client in clients:
        client.disconnect()


class Writer(Client, WriteLog):
    def __init__(self, sim: Sim, node: str, name: str) -> None:
        Client.__init__(self, sim, node, name)
        WriteLog.__init__(self, name)

    def round(self) -> Round:
        commands = self.next_pipeline()
        self.record(commands, (yield commands))


def clients_on(sim: Sim, nodes: str, kind: type[_Client], *args: Any, per_node: int = 2) -> list[_Client]:
    """Creates clients whose names differ from those of earlier calls."""
    places = itertools.product(nodes, range(per_node))
    return [kind(sim, node, f"{node}.{sim.world.steps}.{number}", *args) for node, number in places]


@contextmanager
def writing(sim: Sim, nodes: str, kind: type[Writer] = Writer) -> Iterator[list[Writer]]:
    """Runs two writers on each of `nodes` during the block.

    Afterwards it checks the outcome of every write on every node, and that the replicas are equal.
    """
    with running(sim, clients_on(sim, nodes, kind)) as writers:
        yield writers
    for node, writer in itertools.product(sim.running, writers):
        writer.check(sim.client(node), node)
    sim.assert_replicas_equal()
