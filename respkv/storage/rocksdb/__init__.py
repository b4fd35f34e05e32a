"""The RocksDB storage engine. Only `database` imports `rocksdict`; `files` and `rows` work without it."""
