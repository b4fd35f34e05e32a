"""Clients, faults and probes for the scenarios of a shard's command pipeline.

Most scenarios write with `APPEND log <character>`. The reply is then the number of writes that have been applied, and
the value shows their order.
"""

from __future__ import annotations

from functools import partial

from respkv.cluster.map import FIRST_VERSION
from respkv.shard.pipeline.batcher import SingleCaller
from respkv.shard.protocol.entry import columns_of, decode_entry, is_entry
from tests.sim.network import kind
from tests.sim.sockets import REPLY_S
from tests.support.wire import Wire

# -- clients


class Client(Wire):
    """A connection that sends commands first and collects their replies later."""

    def __init__(self, socket):
        super().__init__(socket)
        self._unanswered = 0

    def send(self, *commands):
        super().send(*commands)
        self._unanswered += len(commands)

    def reply(self):
        self._unanswered -= 1
        return super().reply()

    @property
    def has_reply(self):
        return bool(self.socket.received) or self._reader.has_data()

    def outcome(self, within_s=REPLY_S):
        """Waits for the next reply and returns it. An error is reduced to its code, such as "TIMEOUT"."""
        self.socket.settimeout(within_s)
        reply = self.reply()
        return str(reply).split()[0] if isinstance(reply, Exception) else reply

    def outcomes(self):
        """Returns the outcomes of all unanswered commands."""
        return [self.outcome() for _ in range(self._unanswered)]


def send(sim, name, *commands):
    """Sends a pipeline on a new connection. No time passes, so the commands of several calls arrive together."""
    client = Client(sim.socket(name))
    client.send(*commands)
    return client


def append(sim, name, characters):
    """Sends one write per character."""
    return send(sim, name, *(f"APPEND log {character}" for character in characters))


def script(character):
    """Returns a write as a script."""
    return [b"EVAL", b"return redis.call('APPEND', KEYS[1], ARGV[1])", b"1", b"log", character.encode()]


def outcomes(*clients, within_s=REPLY_S):
    """Returns the next outcome of each client."""
    return [client.outcome(within_s) for client in clients]


def submit(sim, name, args, *, shard=0, is_read=False, client=""):
    """Gives a command straight to a shard's handle, and returns the list that will receive its reply.

    This is for internal operations, and for orders of events within one loop iteration.
    """
    replies, handle = [], handle_of(sim, name, shard)
    caller = SingleCaller(client or f"client {id(replies)}", replies.append, replies.append)
    args = args.encode().split() if isinstance(args, str) else args
    sim.act(name, partial(handle.read if is_read else handle.write, caller, 0, args))
    return replies


# -- faults


def hold(sim, *kinds, sources="", targets=""):
    """Holds back the messages of these kinds."""
    return sim.hold(sources, targets, kind(*kinds))


def record(sim, *kinds, sources="", targets=""):
    """Returns a list that receives the messages of these kinds, unless an earlier hold takes them."""
    messages = []
    sim.hold(sources, targets, lambda message: message[0] in kinds and messages.append(message))
    return messages


def disconnect(sim, name, peers):
    for peer in peers:
        sim.world.network.cut_off(name, peer, notice=True)
    sim.run(0)


def reconnect(sim, name, peers):
    """Replaces links, whether they are cut or up, and waits until the new ones carry traffic."""
    network = sim.world.network
    disconnect(sim, name, peers)
    network.cut -= {link for peer in peers for link in ((name, peer), (peer, name))}
    network.redial()
    sim.run_until(
        lambda: all(peer in sim[name].core.peers.links and name in sim[peer].core.peers.links for peer in peers)
    )


def begin_transfer(sim, leader, successor, shard=0):
    sim.act(leader, partial(sim.replica(leader, shard).group.transfer, successor))


def trim_logs(sim, names, shard=0):
    for name in names:
        group = sim.replica(name, shard).group
        sim.act(name, partial(group.log.trim, group.applied))


def take_for_older_release(sim, name, peers):
    """Makes a node's handle believe that these peers support only the first cluster version: no outcome queries."""
    hooks = handle_of(sim, name).hooks
    version_of = hooks.peer_version
    hooks.peer_version = lambda peer: min(version_of(peer), FIRST_VERSION) if peer in peers else version_of(peer)


def make_next_run_endless(sim, name):
    """Keeps the leader's next execution suspended until it is abandoned. Each of its time slices takes 10 ms."""
    machine = sim.replica(name).machine
    run = machine.run

    def run_endlessly(*_args, **_options):
        machine.run = run
        while True:
            sim[name].pause(0.01)
            machine.suspender.before_slow_step()

    machine.run = run_endlessly


# -- probes


def handle_of(sim, name, shard=0):
    return sim[name].core.handles[shard]


def stored(sim, name, key="log", shard=0):
    """Returns the string that a replica has applied, or None."""
    found = sim.replica(name, shard).engine.get(key.encode())
    return found and found.value


def entries_after(sim, name, index):
    """Returns the keys that each later entry of a replica's Raft log writes."""
    log = sim.replica(name).group.log
    commands = [command for command, _, _ in log[index + 1 - log.base_index :] if is_entry(command)]
    return [[key.decode() for key in columns_of(decode_entry(command).writes).keys] for command in commands]


def last_index(sim, name):
    return sim.replica(name).group.log.last_index


def assert_converged(sim, log):
    """Asserts that every running replica ends up with this value of `log`, and that nothing is left in flight."""
    sim.settle()
    assert {stored(sim, replica.node) for replica in sim.world.replicas_of(0)} == {log}
    sim.run_until(lambda: not any(node.leftovers() for node in sim.world.up()), "nothing is in flight", 0.5)
