"""Raft on the PySyncObj library, with respkv's own event loop, journal and transport.

Start at `group`, which is one replica of a shard's Raft group. `journal` stores the logs, and `snapshot` transfers data
to replicas that are too far behind. Links are in `respkv.peers`, and client requests are tracked in `respkv.shard`.

`APPEND` is Raft's AppendEntries, and "thesis" refers to Ongaro's. Besides the glossary's terms, the modules use these:

- A *log base* is the newest entry that has been trimmed from a shard's log. Only its index and term are kept.
- A *large command* is too large for one entry, and spans several (`chunking`). Its *command body* is its data, as a
  list of chunks. Its *command head* is optional metadata from the proposer.
- A replica's *voter status* says whether it may vote and acknowledge entries (`rejoin`).
- A *journal record* is one change to a shard's Raft state, such as a log entry, a truncation, or a term and vote. Each
  write to the journal is one frame, which has a sequence number and holds the journal records of any shards.
- A *shard tombstone* is the journal record that keeps the term and vote of a shard that the node has dropped.
- Frames are appended to the *active segment*. A *rollover* starts the next one, in the file of the *spare segment*, an
  unused one, if there is one. A *fresh segment* is written at startup, and begins with all journal records that are
  still needed.
- The *receipt* is a small file that records how far the journal has been synced, and which segments it has.
- An *outline* is a journal record of the whole journal's state without the entries' commands. To *salvage* a corrupt
  journal is to rebuild it from an outline and the intact frames. A *missing entry* is one whose index and term were
  salvaged, but not its command.
"""
