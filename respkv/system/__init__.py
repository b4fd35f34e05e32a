"""The operating system interface: platform calls, clocks, cgroups, signals, child processes and threads."""
