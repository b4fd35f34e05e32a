"""Collects a node's writes into batches, and tracks each batch until its outcome is known."""
