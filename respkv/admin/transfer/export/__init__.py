"""Exports a running cluster. An *export* is one RDB file with the keys of all shards; `exporting` writes it.

The continuous backup (`respkv.admin.backup`) also uses `snapshots` and `verification`, for its base copies.
"""
