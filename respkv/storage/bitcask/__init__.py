"""The Bitcask engine: append-only data files, an in-memory keydir, hint files and merges."""
