"""The storage engines. One directory holds one shard replica.

Terms that all engines share:

- The caller supplies the function that maps a key to its bucket. Keys in *hidden buckets* belong to the caller's own
  bookkeeping, and are neither counted nor listed. A *bucket group* is a range of buckets, such as one database. A
  *clear* is a record that deletes all keys, or those of one bucket group.
- A chain starts with a *base record*, which holds a complete value. An *empty delta* changes only the expiry.
- A *record version* is an opaque integer that identifies a stored record, for validating caches. Equal versions mean
  that the key was not written in between. A version may also change without a write, for example in a merge, and it is
  meaningless to any other engine object.
- A key is *due* if it expires at or before the given time.
- *Columns* are parallel lists with one element per record. A record's *extent* is its offset and size in a file.
- A *frozen view* is a range of buckets as it was at one log index. Later writes do not affect it.
- A key is *unreadable* if it is stored, but one of its records is corrupt. A *marker* is an intact record that keeps
  a key unreadable (`respkv.storage.unreadable`).
- A *time slice* is a step of work that is short enough not to block the event loop.
- A *maintenance pass* is one call of `maintain`, which the engine's owner makes periodically.
"""
