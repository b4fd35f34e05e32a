"""Continuous backup, and restore to a point in time. `docs/internals/backup.md` has the design and the format.

The *archiver* is a client that copies snapshots and Raft logs from a cluster into an *archive*, which is a set of
immutable objects at a *destination*: a directory, or a prefix in an S3 bucket.

- A *log object* holds the entries that the archiver has read from all shards since the previous one.
- Each entry has an *archive time*, in Unix microseconds. A restore to time T applies the entries before T.
- A *base copy* is a cut, stored as *base pieces* and a *base index* that lists them.
- An object is *intact* if its checksums match. A base copy is *usable* if its base index is intact and all its pieces
  exist, and *verified* if the data files in those pieces were found to be free of corruption.
- A *timeline* is a series of log objects that misses no entry, with the base copies that were taken meanwhile.
- A *restorable period* is a span of time for which the objects of a base copy and all later log objects are intact. A
  *restorable point* is a time in such a period.
- A *moment* holds the writes of all shards with one archive time. A cross-shard transaction is whole in one moment.
- The *change feed* lists the keys that each moment changes. A *feed cursor* identifies a place in it.
- The *archiver's report* tells the nodes what is stored. It is unrelated to the report of a node.

| Part | Modules |
| --- | --- |
| The format | `objects`, `listing`, and `destination` with `directory`, `opening`, `s3` and `s3_*` |
| Writing | `archiver`, `run`, `following`, `claiming`, `sequencer`, `bases`, `upkeep`, `reporting`, `nodes` |
| Reading | `catalog`, `timelines`, `points`, `flushes`, `fetching`, `replay`, `restoring`, `verifying`, `times` |
| Replaying a handover | `lost_keys` |
| Undoing a flush | `undoing` |
| Reading a growing log | `tail`, `moments`, `feed`, and the package `respkv.admin.standby` |
| Restoring into a cluster | `target`, `unfinished` |
"""
