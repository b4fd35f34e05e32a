"""File access: durable writes, checksums, and readers for binary and text files."""
