"""What clients and operators see when nodes are killed, paused, partitioned or lose their data.

These scenarios use the shipped timeouts. `tests.crash` has the faults that need real processes.
"""
