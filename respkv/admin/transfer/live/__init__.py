"""A *live import* copies a snapshot of a running source and then replays its replication stream (`following`)."""
