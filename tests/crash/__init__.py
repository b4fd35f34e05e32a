"""Faults on real processes: signals, sockets, disks, exit statuses, the command line and other programs.

A test that needs none of these belongs in `tests.scenarios.faults`. CI runs the tests without the marker `campaign`,
which together should take at most 400 s of CPU time.
"""
