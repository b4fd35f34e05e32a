"""The Bitcask engine: append-only data files, an in-memory keydir, hint files and merges. Start with `bitcask`.

- The *data log*, or just the log in this package, is the sequence of data files. Each frame in it holds the records of
  one batch, with the caller's *log index*, normally that of a Raft entry. *Recovery* replays the log when the directory
  is opened.
- The *active file* is the one being appended to. A full file is *sealed* and never changes again; it ends with the
  *seal*, an empty frame.
- A *file id* is the sequence number in a data file's name. A file's *merge generation* is 0 until it is merged. A *file
  range* is a sequence of adjacent sealed files.
- A *location* is one int with a record's file number, offset and size. A *live record* is one whose location is in the
  keydir. Once it is overwritten or deleted, it is a *dead record*.
- The keydir has one table per bucket, made of one or more *leaves*. A table is a dict, which is its only leaf, or
  *packed*: its leaves keep their keys in flat arrays.
"""
