"""The trials, faults, workloads and checks that the crash tests share."""
