"""An *erasure*, which BGREWRITEAOF starts, removes from a node's files every value that was deleted, overwritten or
expired before. `replica` takes one replica through its steps, and `erasures` runs them and rewrites the journal.

An erasure leaves quarantines alone, and does not overwrite the disk blocks that it frees.
"""
