"""Writes to the target of an import or a restore: `copying` copies an RDB file, and `connection` survives failovers."""
