"""The kinds of writes, and the client that sends them, in the tests of writes whose outcome comes late."""

ENDS = {"FIN": lambda socket: socket.shutdown(0), "RST": lambda socket: socket.close()}
SET_FIRST = "redis.call('SET',KEYS[1],ARGV[1])"
# Each sets `key`, which is on shard 1.
ON_ITS_SHARD = {
    "plain": ["SET {key} {value}"],
    "command": ["SET {key} {value} EX 1000"],
    "transaction": ["MULTI", "SET {key} {value}", "EXEC"],
    "script": [f"EVAL {SET_FIRST} 1 {{key}} {{value}}"],
}
ACROSS_SHARDS = {
    "command": ["MSET {key} {value} {other} {value}"],
    "transaction": ["MULTI", "SET {key} {value}", "SET {other} {value}", "EXEC"],
    "script": [f"EVAL {SET_FIRST} 2 {{key}} {{other}} {{value}}"],
    "pipeline": ["SET {other} {value}", "MSET {key} {value} {other} {value}"] * 3,
}


class Client:
    """A client of node c, which leads shard 2. Nodes a and b lead the shards 0 and 1."""

    def __init__(self, sim):
        self.sim, self.wire = sim, sim.connect("c")
        (self.key,), (self.other,) = sim.keys_of_shard(1), sim.keys_of_shard(2)

    def write(self, lines, value):
        self.wire.send(*(line.format(key=self.key, other=self.other, value=value) for line in lines))
        return [self.wire.outcome() for _ in lines][-1]
