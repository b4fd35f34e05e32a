"""The benchmark of respkv against redis-server and etcd, on one machine: `python -m tests.bench`."""
