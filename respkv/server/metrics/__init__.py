"""Statistics and timings, and their exposure through INFO, Prometheus and the health probes."""
