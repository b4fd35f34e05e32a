"""The operating system interface: platform calls, cgroups, signals, child processes and threads."""
