"""Continuous backup, and restore to a point in time. `docs/internals/backup.md` has the design and the format.

The *archiver* is a client that copies snapshots and Raft logs from a cluster into an *archive*, which is a set of
immutable objects at a *destination*: a directory, or a prefix in an S3 bucket.
"""
