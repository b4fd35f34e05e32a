"""The command line of the deterministic cluster simulation.

    python -m tests.sim                        run seeds for SECONDS (default 60), starting at SEED (default: the time)
    python -m tests.sim seeds 0 500            run this range of seeds
    python -m tests.sim replay 57 [a,b]        run one seed twice, compare the traces and print the event log
    python -m tests.sim regressions            run the seeds in seeds.txt
    python -m tests.sim mutations [name ...]   search for a seed that detects each bug that no scenario finds
    python -m tests.sim planted NAME           print the event log of a seed that detects this bug

The exit status is 1 if an invariant is violated or a planted bug goes undetected.
"""

from __future__ import annotations

import gc
import os
import sys
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from tests.sim import mutations
from tests.sim.simulation import Result, run

SEEDS = Path(__file__).with_name("seeds.txt")


def fix_hashing() -> None:
    """Restarts the process with a fixed PYTHONHASHSEED. Exact replay needs a fixed order in sets of strings."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        os.execve(sys.executable, [sys.executable, "-m", "tests.sim", *sys.argv[1:]], environment)


def regressions() -> list[int]:
    """Returns the seeds that have found a bug before."""
    lines = SEEDS.read_text().splitlines()
    return [int(line.split()[0]) for line in lines if line.strip() and not line.startswith("#")]


def run_all(seeds: Iterable[int], seconds: float = float("inf")) -> int:
    """Runs seeds until the time is up or one fails, prints a summary, and returns the exit status."""
    end = time.monotonic() + seconds
    counts: Counter[str] = Counter()
    done = operations = 0
    simulated_s = 0.0
    failed: Result | None = None
    for seed in seeds:
        result = run(seed)
        done, operations, simulated_s = done + 1, operations + result.operations, simulated_s + result.seconds
        counts.update(result.counts)
        if result.failure:
            failed = result
            break
        if time.monotonic() > end:
            break
    if failed is not None:
        print(failed)
        print(f"replay it: python -m tests.sim replay {failed.seed}")
    print(f"{done} seeds, {operations} operations, {simulated_s:.0f} simulated seconds: {_most_common(counts)}")
    return int(failed is not None)


def _most_common(counts: Counter[str]) -> str:
    return ", ".join(f"{what} {count}" for what, count in counts.most_common())


def replay(seed: int, nodes: str) -> int:
    first, second = run(seed, events=2000, nodes=nodes), run(seed)
    print(first)
    same = (first.trace, first.steps, first.failure == "") == (second.trace, second.steps, second.failure == "")
    print(f"trace {first.trace:08x}, {'the same' if same else 'NOT the same'} twice")
    return int(bool(first.failure) or not same)


def main(args: list[str]) -> int:
    match args:
        case []:
            seed = int(os.environ.get("SEED") or time.time_ns() // 1000 % 10**12)
            print(f"from seed {seed}")
            return run_all(range(seed, seed + 10**9), float(os.environ.get("SECONDS") or 60))
        case ["seeds", first, end]:
            return run_all(range(int(first), int(end)))
        case ["replay", seed, *nodes]:
            return replay(int(seed), "".join(nodes).replace(",", ""))
        case ["regressions"]:
            return run_all(regressions())
        case ["mutations", *names]:
            return mutations.search(names)
        case ["planted", name]:
            count, result = mutations.find(name)
            print(f"{result}\nfound in {count} seeds" if result else f"NOT FOUND in {count} seeds")
            return int(result is None)
        case _:
            print(__doc__)
            return 2


if __name__ == "__main__":
    fix_hashing()
    gc.freeze()
    gc.set_threshold(50_000)  # with the default, collections take a tenth of the time
    sys.exit(main(sys.argv[1:]))
