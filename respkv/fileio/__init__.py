"""File access: durable writes, checksums, buffered reads and the results of offline checks."""
