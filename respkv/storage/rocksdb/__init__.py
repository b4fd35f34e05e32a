"""The RocksDB storage engine. Start with `rows`, which defines the key layout and its terms, and then `rocksdb`.

| module                         | purpose                                                      |
| ------------------------------ | ------------------------------------------------------------ |
| `rocksdb`                      | the engine class: opening, writing, syncing and closing      |
| `rows`, `metadata`             | the key layout; the applied index and the key counts         |
| `update`, `throttle`           | the write path                                               |
| `reading`, `values`, `listing` | the read path: lookups, large values, scans and expiries     |
| `database`, `manifest`         | the wrapper of `rocksdict`, and workarounds for its defects  |
| `files`, `snapshot`            | the data directory, and sending it to another replica        |
| `maintenance`, `check`         | manual compaction, and online and offline verification       |

A *row* is a key-value pair in RocksDB. A *head* is the row that holds a key's metadata, and its value if that is short.
A *store* is the subdirectory with RocksDB's files. `respkv.storage.engine` defines entry, record, bucket and clear.
Only `database` imports `rocksdict`; `files` and `rows` work without it.
"""
