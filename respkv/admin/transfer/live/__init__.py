"""A *live import* copies a snapshot of a running source and then replays its replication stream (`following`).

A key or definition of the target is *imported* if this import has written it. Any other is the *target's own*, and only
--replace lets the import overwrite it (`imported_keys`, `imported_definitions`).
"""
