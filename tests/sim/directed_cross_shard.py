"""Directed scripts in which one rule of the cross-shard protocol (`docs/internals/cross-shard.md`) matters.

Shards 0, 1 and 2 have one replica each, on the nodes `a`, `b` and `c`, so `a` is the coordinator. Node `d` has none.
The keys `X0`, `X1` and `X2` belong to the shard of their number. Most scripts only produce a schedule, and leave the
verdict to the linearizability check.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from respkv.shard.cross_shard.messages import Executed, Outcome
from tests.sim import directed
from tests.sim.clients import Client, encoded
from tests.sim.cross_shard_workload import key_on
from tests.sim.invariants import Broken
from tests.sim.linearizable import Operation
from tests.sim.network import Hold
from tests.sim.parameters import Parameters
from tests.sim.sockets import Socket
from tests.sim.world import World

PARAMETERS: dict[str, Any] = directed.PARAMETERS | {
    "nodes": 4, "shards": 3, "clients": 0, "cross_shard": True, "timeout_ms": 3000, "watch_delay_s": 0.3,
}  # fmt: skip
STEP_S = 0.05  # enough for a round that nothing delays
X0, X1, X2 = (key_on(shard, 3, b"s0:").decode() for shard in range(3))
OTHER1, HASH1, LIST1 = (key_on(1, 3, stem).decode() for stem in (b"s1:", b"h0:", b"q0:"))
_LIBRARY = b"""#!lua name=lib
redis.register_function{function_name='f', callback=function() return 1 end, flags={'no-writes'}}
"""


class Controls:
    """The controls of a script. A `link` argument names one direction of a link, such as `"ab"` from `a` to `b`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._holds: dict[str, Hold] = {}  # by link

    # -- clients

    def send(self, through: str, *commands: str) -> Operation:
        """Sends a pipeline from a new client, and returns its last operation. `-` stands for an empty argument."""
        world = self.world
        client = Client(world, len(world.clients))
        client.stopped = True
        client.connect(world.nodes[through])
        world.clients.append(client)
        client.send([[b"" if word == "-" else word.encode() for word in command.split()] for command in commands])
        return client.waiting[-1]

    def begin(self, through: str, *commands: str) -> Operation:
        """Like `send`, but lets the commands get as far as they can in `STEP_S`."""
        operation = self.send(through, *commands)
        self.world.run(STEP_S)
        return operation

    def call(self, through: str, *commands: str) -> None:
        self.await_reply(self.send(through, *commands))

    def await_reply(self, operation: Operation, seconds: float = directed.WAIT_S) -> None:
        self.world.run_until(lambda: operation.outcome == "applied", seconds, f"{operation.args[0].decode()} succeeds")

    def send_unrecorded(self, through: str, *args: bytes) -> bytearray:
        """Sends a command that the model does not have. Returns the buffer that receives the encoded reply."""
        node = self.world.nodes[through]
        socket = Socket(node, partial(node.server.connect, cluster_view=False))
        socket.sendall(encoded(args))
        self.world.run(STEP_S)
        return socket.received

    # -- faults

    def hold(self, link: str, starting_with: Any = None) -> None:
        """Delays all messages on `link` until `release`: from now on, or from the next message of the given type."""
        has_begun = starting_with is None

        def is_held(message: Any) -> bool:
            nonlocal has_begun
            has_begun = has_begun or message[0] == starting_with.__struct_config__.tag
            return has_begun

        assert link not in self._holds
        self._holds[link] = self.world.network.hold(*link, is_held)

    def held(self, link: str) -> list[Any]:
        return [message for _, _, message in self._holds[link].messages]

    def release(self, link: str) -> None:
        self._holds.pop(link).release()

    def release_all(self) -> None:
        for link in list(self._holds):
            self.release(link)

    def drop_held(self, link: str) -> None:
        self._holds.pop(link).discard()

    def reconnect(self, link: str) -> None:
        """Resets the connection, which loses its held messages. Later ones are still held."""
        if link in self._holds:
            self._holds[link].messages.clear()
        self.world.network.unlink(*link)
        self.world.network.redial()
        self.world.run(STEP_S)

    def slow_disk(self, name: str, seconds: float) -> None:
        self.world.nodes[name].sync_s = (seconds, seconds)

    def repair_disk(self, name: str) -> None:
        self.world.nodes[name].sync_s = Parameters.sync_s

    def commit_without_telling_b(self, command: str) -> None:
        """Executes a cross-shard write. Shard 1 stays prepared, because it does not hear the outcome."""
        self.hold("ab", Outcome)
        self.call("a", command)

    def abort_after_b_has_prepared(self) -> None:
        """Aborts a round that waits for `c`, whose link `"ac"` is held. Its transaction is retried after `release`."""
        self.reconnect("ac")


def script(function: Callable[[Controls], None]) -> Callable[[directed.Stage], None]:
    @wraps(function)
    def run(stage: directed.Stage) -> None:
        controls = Controls(stage.world)
        controls.call("d", f"MSET {X0} 0 {X1} 0 {X2} 0")
        stage.world.run(STEP_S)
        function(controls)
        controls.release_all()

    return directed.script(run)


# -- holding a participant


@script
def round_during_a_write(controls: Controls) -> None:
    controls.slow_disk("b", 0.2)
    controls.begin("b", f"INCR {X1}")
    controls.call("a", f"TRANSACTION - | INCR {X0} | INCR {X1}")


@script
def writes_to_a_prepared_shard(controls: Controls) -> None:
    controls.commit_without_telling_b(f"MSET {X0} 10 {X1} 10")
    controls.begin("b", f"SET {X1} 20")
    controls.begin("b", f"INCR {X1}")


@script
def prepared_shard_restarts(controls: Controls) -> None:
    """A plain SET reaches the new leader before the first entry of its term is applied."""
    node = controls.world.nodes["b"]
    controls.commit_without_telling_b(f"MSET {X0} 1 {X1} 1")
    node.kill()
    controls.drop_held("ab")
    controls.slow_disk("b", 0.2)
    node.start()
    controls.world.run_until(lambda: node.accepts_clients and node.replicas[1].group.leader, 6.0, "b leads again")
    controls.call("b", f"SET {X1} 2")


@script
def continuous_rounds(controls: Controls) -> None:
    """Each round reaches `b` before the previous one is settled. A single-shard write must still get its turn."""
    world = controls.world
    controls.slow_disk("b", 0.02)
    rounds: list[Operation] = []
    write: Operation | None = None
    for step in range(50):
        rounds = [operation for operation in rounds if operation.completed == math.inf]
        rounds += [controls.send("a", f"TRANSACTION - | INCR {X0} | INCR {X1}") for _ in range(3 - len(rounds))]
        world.run(0.01)
        if step == 10:
            write = controls.send("b", f"SET {OTHER1} 1")
    if write is None or write.outcome != "applied":
        raise Broken("cross-shard rounds starve a single-shard write")


# -- reads


@script
def reads_of_a_prepared_shard(controls: Controls) -> None:
    controls.call("b", f"SET {X1} {'v' * controls.world.parameters.value_bytes[0]}")
    for _ in range(3):  # fills the read cache
        controls.call("b", f"GET {X1}")
    controls.commit_without_telling_b(f"DEL {X0} {X1}")
    for through in "bd":
        for read in (f"GET {X1}", f"STRLEN {X1}", f"KEYS {X1}*"):
            controls.begin(through, read)


@script
def read_during_a_flush(controls: Controls) -> None:
    controls.commit_without_telling_b("FLUSHALL")
    controls.begin("b", f"GET {X1}")


def _begin_split_read(controls: Controls) -> Operation:
    """Starts an MGET that reads `X1` now, and `X2` when the link `"dc"` is released."""
    controls.hold("dc")
    return controls.begin("d", f"MGET {X1} {X2}")


@script
def write_between_two_reads(controls: Controls) -> None:
    _begin_split_read(controls)
    controls.begin("a", f"MSET {X1} 1 {X2} 1")


@script
def prepare_between_two_reads(controls: Controls) -> None:
    _begin_split_read(controls)
    controls.commit_without_telling_b(f"MSET {X1} 1 {X2} 1")
    controls.release("dc")
    controls.world.run(2 * STEP_S)


@script
def expiry_between_two_reads(controls: Controls) -> None:
    """A client sees that `X1` has expired, before active expiry deletes it, and then writes `X2`."""
    controls.call("b", f"SET {X1} 1 PX 40")
    _begin_split_read(controls)
    controls.call("b", f"SET {OTHER1} 1", f"GET {X1}")
    controls.call("c", f"SET {X2} 1")


# -- preparing and deciding


@script
def slow_prepare(controls: Controls) -> None:
    controls.slow_disk("b", 0.2)
    controls.call("a", f"MSET {X0} 1 {X1} 1")
    controls.call("b", f"GET {X1}")


@script
def slow_decision(controls: Controls) -> None:
    """While the decision is being synced, `b` loses its connection and asks for the outcome."""
    controls.slow_disk("a", 0.5)
    controls.begin("a", f"MSET {X0} 1 {X1} 1 {X2} 1")
    controls.begin("c", f"GET {X2}")
    controls.begin("a", f"GET {X0}")
    controls.reconnect("ab")
    controls.world.run(0.6)


def _outlast_patience_of_b(controls: Controls, transaction: str) -> Operation:
    """Starts a round that `c` delays. `b` executes its first request and then hears nothing, so it may give up."""
    controls.slow_disk("c", 2.0)
    controls.begin("c", f"SET {X2} 1")
    operation = controls.begin("a", transaction)
    controls.repair_disk("c")
    controls.hold("ab")
    controls.hold("ba")
    controls.world.run(1.3)
    controls.begin("b", f"SET {X1} 10")
    return operation


@script
def silent_read_only_participant(controls: Controls) -> None:
    operation = _outlast_patience_of_b(controls, f"TRANSACTION - | GET {X1} | SET {X0} 2 | SET {X2} 2")
    controls.begin("a", f"GET {X0}")
    controls.await_reply(operation)


@script
def request_after_the_participant_gave_up(controls: Controls) -> None:
    """The message in which `b` leaves the round is lost, so the coordinator sends its next request."""
    operation = _outlast_patience_of_b(controls, f"SCRIPT - | GET {X1} | GET {X2} | INCR {X1}")
    controls.drop_held("ba")
    controls.release("ab")
    controls.await_reply(operation)


# -- aborted rounds


@script
def abort_is_not_heard(controls: Controls) -> None:
    """`b` has to ask for the outcome of an aborted round, and an earlier round with it has committed."""
    controls.hold("ac")
    controls.begin("a", f"TRANSACTION - | INCR {X1} | INCR {X2}")
    controls.reconnect("ab")


@script
def response_to_an_aborted_round(controls: Controls) -> None:
    controls.hold("ac")
    controls.hold("ba", Executed)
    controls.begin("a", f"TRANSACTION - | INCR {X1} | INCR {X2}")
    controls.abort_after_b_has_prepared()
    operation = controls.begin("a", f"TRANSACTION - | SET {X0} 1 | INCRBY {X1} 10")
    controls.release("ba")
    controls.await_reply(operation)


@script
def two_outcomes_at_once(controls: Controls) -> None:
    """`b` receives the commit of one round together with the abort of the next."""
    controls.commit_without_telling_b(f"MSET {X0} 1 {X1} 1")
    controls.hold("ac")
    controls.begin("a", f"TRANSACTION - | INCR {X1} | INCR {X2}")
    controls.reconnect("ac")
    controls.release("ab")
    controls.world.run(STEP_S)


@script
def aborted_change_of_a_collection(controls: Controls) -> None:
    controls.call("b", f"HSET {HASH1} " + " ".join(f"{field} 0" for field in "abcdefghijkl"))
    controls.hold("ac")
    controls.begin("a", f"TRANSACTION - | HINCRBY {HASH1} a 1 | INCR {X2}")
    controls.abort_after_b_has_prepared()
    controls.await_reply(controls.send("b", f"HGETALL {HASH1}"), directed.WRITE_S)


@script
def aborted_push_to_a_blocked_client(controls: Controls) -> None:
    pop = controls.begin("b", f"BLPOP {LIST1} 0")
    controls.hold("ac")
    controls.begin("a", f"TRANSACTION - | RPUSH {LIST1} item | INCR {X2}")
    controls.abort_after_b_has_prepared()
    controls.release("ac")
    controls.await_reply(pop)


@script
def aborted_function_load(controls: Controls) -> None:
    controls.hold("ac")
    controls.send_unrecorded("a", b"FUNCTION", b"LOAD", _LIBRARY)
    controls.abort_after_b_has_prepared()
    reply = controls.send_unrecorded("b", b"FCALL_RO", b"f", b"1", X1.encode())
    if not reply.startswith(b"-ERR Function not found"):
        raise Broken(f"a function of an aborted FUNCTION LOAD returns {bytes(reply)!r}")


# -- clients


@script
def write_of_a_watched_key(controls: Controls) -> None:
    transaction = controls.begin("d", f"TRANSACTION {X1} | INCR {X0} | INCR {X2}")
    controls.call("b", f"SET {X1} 1")
    controls.await_reply(transaction)


@script
def mixed_pipelines(controls: Controls) -> None:
    controls.hold("db")
    last = controls.begin("d", f"SET {X1} 1", f"MSET {X0} 2 {X1} 2")
    controls.release("db")
    controls.await_reply(last)
    controls.call("d", f"GET {X1}")
    controls.call("d", f"MSET {X0} 3 {X1} 3", f"GET {X1}")
    controls.call("d", f"TRANSACTION - | SET {X0} 4 | SET {X1} 4", f"GET {X1}")
