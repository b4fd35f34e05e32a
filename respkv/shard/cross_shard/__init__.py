"""Makes commands, transactions and scripts atomic across shards, with a batched two-phase commit.

Each shard is a Raft group. A *run* is a leader's execution of the commands for one Raft log entry. Cross-shard
transactions are sent to shard 0 like any other write, so shard 0's leader is the *coordinator*. A run of shard 0 that
uses other shards is a *round*, and the leaders of those shards are its *participants*. Rounds follow one another, so
they cannot deadlock.

1. The coordinator sends each participant the commands for its keys. The participant executes them in one run, which
   stays open between requests.
2. After the last request, the participant *prepares*: it commits an entry that stores the run's writes as an *intent*.
3. When all have prepared, the coordinator proposes its own run's entry, which also records the round's id for each
   participant. That entry is the commit point, and clients are answered when it commits.
4. Each participant *settles*: it commits an entry that applies or drops the intent, and removes it.

A participant that hears no outcome asks shard 0 for the last round that committed with it.
`docs/internals/cross-shard.md` lists the rules that make this safe.

| module        | responsibility                                                                |
| ------------- | ----------------------------------------------------------------------------- |
| `service`     | connects the other modules to a node's shards, peer links and timer           |
| `transaction` | executes one transaction: sends each command to the shards that own its keys  |
| `ownership`   | finds the shards that a command uses                                          |
| `commands`    | implements the commands whose keys are on several shards                      |
| `steps`       | the internal operations that those commands execute on a single shard         |
| `coordinator` | begins and ends rounds, and tracks which shards can take part                 |
| `round`       | one round on the coordinator: its requests, responses and timeouts            |
| `pacer`       | delays the next round until the previous one is settled, for larger batches   |
| `exclusive`   | executes a transaction in a round of its own, for the handover of slots       |
| `participant` | executes, prepares and settles the rounds of one shard                        |
| `messages`    | the messages between coordinator and participants                             |
| `cuts`        | snapshots of all shards at one point in time, for `respkv export`             |
| `stats`       | the counters for INFO and the metrics                                         |
"""
