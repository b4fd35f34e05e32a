"""What clients and operators see when nodes are killed, paused, partitioned, degraded or lose their data."""
