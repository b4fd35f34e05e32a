"""Makes commands, transactions and scripts atomic across shards, with a batched two-phase commit.

Cross-shard transactions are sent to shard 0 like any other write, so shard 0's leader is the coordinator. Each of its
executions that uses other shards is a round, with the leaders of those shards as participants. Rounds follow one
another, so they cannot deadlock.

1. The coordinator sends each participant the commands for its keys. They form one execution there, which stays open
   between requests.
2. After the last request, the participant prepares: it commits an entry that stores its writes as an intent.
3. When all have prepared, the coordinator proposes its own entry, which also holds the decision (the round's id) for
   each participant. That entry is the commit point, and clients are answered when it commits.
4. Each participant settles: it commits an entry that applies or drops the intent, and removes it.

A *read-only round*, in which no shard executes a write, ends after step 1: each participant confirms its leadership
instead of preparing, and nothing is committed.

A participant that hears no outcome asks shard 0 for the last round that committed with it.
`docs/internals/cross-shard.md` lists the rules that make this safe.

From its first request to a participant until that has settled, a round *reserves* the shard: the shard's other writes
wait, as do reads of the keys in the intent. Timeouts are counted in *ticks* of the node's timer, so that a stall of the
local process does not count as the peer's silence.

In a *direct call*, a script passes a request to a participant on its own node without a message.

Raising `Ended` aborts a transaction with an error reply. A `Deferred` is a function that returns a command's reply once
that has arrived.

| module        | responsibility                                                                |
| ------------- | ----------------------------------------------------------------------------- |
| `service`     | connects the other modules to a node's shards, peer links and timer           |
| `transaction` | executes one transaction: sends each command to the shards that own its keys  |
| `ownership`   | finds the shards that a command uses                                          |
| `commands`    | implements the commands whose keys are on several shards                      |
| `sources`     | chooses the shard that executes such a command, and copies its keys there     |
| `shards`      | the interface through which those two modules reach the shards                |
| `steps`       | the internal operations that those commands execute on a single shard         |
| `copies`      | measures, exports and temporarily stores keys for another shard               |
| `coordinator` | begins and ends rounds, and tracks which shards can take part                 |
| `round`       | one round on the coordinator: its requests, responses and timeouts            |
| `samples`     | decides when a merged pipeline waits for the participants, to time them       |
| `pacer`       | delays the next round until the previous one is settled, for larger batches   |
| `exclusive`   | executes a transaction in a round of its own, for the handover of slots       |
| `participant` | executes, prepares and settles the rounds of one shard                        |
| `script_reads` | reports what a participant reads for a script, for client-side caching       |
| `messages`    | the messages between coordinator and participants                             |
| `cuts`        | snapshots of all shards at one point in time, for `respkv export`             |
| `stats`       | the counters for INFO and the metrics                                         |
"""
