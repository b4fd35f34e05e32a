"""`python -m tests.bench` starts respkv and the servers it is compared with, and prints throughput and ratios.

Run it from the repository root. Progress goes to stderr and the table to stdout. The exit status is 1 if a row could
not be measured. To add a measurement, define a subcommand with `@app.command` in `tests/bench/cli`.
"""

import signal
import sys

from tests.bench.cli import app


def _stop(signal_number: int, _frame: object) -> None:
    """Makes SIGTERM unwind like Ctrl-C, so that no server or data is left behind."""
    raise SystemExit(128 + signal_number)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _stop)
    sys.exit(app())
