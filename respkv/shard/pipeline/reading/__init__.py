"""Serves the reads that cannot be answered immediately."""
