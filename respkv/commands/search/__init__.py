"""The FT commands. `respkv.search` implements them, and its large dependencies are imported on first use."""
