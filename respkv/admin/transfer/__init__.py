"""Data from other servers of Redis's protocol, and to them: RDB files, and the stream that a replica gets."""
