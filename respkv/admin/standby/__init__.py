"""Keeps a server current with an archive (`respkv restore --follow`). `docs/internals/backup.md` has the design.

The archive follower is a client that reads an archive and writes to a standby: a respkv cluster, or a standalone Redis
or Valkey. `respkv.admin.backup` defines the terms of archives.

- The *mirror* is the archive follower's temporary copy of all shards. The log holds records and not commands, so the
  archive follower applies them there, and reads the resulting values.
- An *update* takes the standby from one restorable point to a later one, normally in one transaction.
- An *edit* is the commands that turn a large value at the start of an update into the value at its end. Other values
  are written whole.
- The *standby's position* is a key that each transaction checks and replaces. It says which point the standby has.
- A *check* compares the standby's settings, key names and definitions with the mirror. The *final check* precedes the
  state `stopped`. A *difference* is something that the standby is known to lack or to have in excess.
- A *resynchronization* is a first copy into a standby that has data. It also deletes what the mirror lacks.
- A *promotion* replaces the position, which lets clients write to the read-only scope (`respkv.acl.standby`).

| Module | Job |
| --- | --- |
| `follower` | Decides where to start, and where updates and transactions end |
| `mirror` | Applies moments, and notes what an update changes |
| `writes`, `data_types`, `edits`, `stream_edits`, `bloom_edits` | Turn those changes into commands |
| `check`, `nodes`, `keys`, `definitions` | Find differences |
| `position`, `connection` | The position, and the transactions that store it |
"""
