"""The command line of the benchmarks. Importing a module of this package registers its subcommands."""

from tests.bench.cli import cost, data, operations, stalls, throughput
from tests.bench.cli.common import app

__all__ = ["app", "cost", "data", "operations", "stalls", "throughput"]
