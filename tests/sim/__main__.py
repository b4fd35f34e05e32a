"""The command line of the deterministic cluster simulation.

    python -m tests.sim                        run seeds for SECONDS (default 60), from SEED (default or 0: new ones)
    python -m tests.sim seeds 0 500 [name ...] run this range, and later seeds until these checks or events occur
    python -m tests.sim replay 57 [a,b]        run one seed twice, compare the traces and print the event log
    python -m tests.sim mutations [name ...]   search for a seed that detects each bug that no scenario finds
    python -m tests.sim planted NAME           print the event log of a seed that detects this bug

The exit status is 1 if an invariant is violated, a history is undecided, a named check or event never occurs, or
a planted bug goes undetected.
"""

from __future__ import annotations

import gc
import itertools
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from tests.sim import mutations
from tests.sim.checks.catalog import Check, may_reach
from tests.sim.parameters import choose
from tests.sim.simulation import run

FAILURES_MAX = 20  # a run ends there, because further failures probably have the same cause
EXTRA_SEEDS_MAX = 40  # that a run adds to reach its required checks and events
SEARCHED_SEEDS_MAX = 10_000  # among which it looks for them


def fix_hashing() -> None:
    """Restarts the process with a fixed PYTHONHASHSEED. Exact replay needs a fixed order in sets of strings."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        environment = {**os.environ, "PYTHONHASHSEED": "0"}
        os.execve(sys.executable, [sys.executable, "-m", "tests.sim", *sys.argv[1:]], environment)


def new_seed() -> int:
    """Returns the time in microseconds, which is a seed that combines the families, and that no earlier run has had."""
    return time.time_ns() // 1000


def run_all(seeds: range, seconds: float = float("inf"), required: Sequence[str] = ()) -> int:
    """Runs seeds until the time is up, prints each failure and a summary, and returns the exit status.

    `required` names checks that must run and events that must occur. Further seeds are run until they have.
    """
    end = time.monotonic() + seconds
    counts: Counter[str] = Counter()
    checks: Counter[str] = Counter()
    excuses: Counter[str] = Counter()
    done = operations = undecided = 0
    simulated_s = 0.0
    failed = []

    def missing() -> list[str]:
        events = " | ".join(+counts)
        return [name for name in required if not (checks[name] if name in list(Check) else name in events)]

    def extra_seeds() -> Iterator[int]:
        for seed in range(seeds.stop, seeds.stop + SEARCHED_SEEDS_MAX):
            if failed or not (names := missing()):
                return
            if may_reach(choose(seed), names[0]):
                yield seed

    for seed in itertools.chain(seeds, itertools.islice(extra_seeds(), EXTRA_SEEDS_MAX)):
        result = run(seed)
        done, operations, simulated_s = done + 1, operations + result.operations, simulated_s + result.seconds
        counts.update(result.counts)
        checks.update(result.checks)
        excuses.update(result.excuses)
        undecided += result.is_undecided
        if result.failure:
            failed.append(seed)
            print(result, flush=True)
        if time.monotonic() > end or len(failed) == FAILURES_MAX:
            break
    print("checks:", ", ".join(f"{check} {checks[check]}" for check in Check))
    print(f"excuses: {_most_common(excuses) or 'none'}")
    totals = f"{done} seeds, {len(failed)} failed ({undecided} undecided), {operations} operations"
    print(f"{totals}, {simulated_s:.0f} simulated seconds: {_most_common(+counts)}")
    for seed in failed:
        print(f"replay a failure: python -m tests.sim replay {seed}")
    for name in missing():
        print(f"never reached: {name}")
    return int(bool(failed or missing()))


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
            seed = int(os.environ.get("SEED") or 0) or new_seed()
            print(f"from seed {seed}", flush=True)
            return run_all(range(seed, seed + 10**9), float(os.environ.get("SECONDS") or 60))
        case ["seeds", first, end, *required]:
            return run_all(range(int(first), int(end)), required=required)
        case ["replay", seed, *nodes]:
            return replay(int(seed), "".join(nodes).replace(",", ""))
        case ["mutations", *names]:
            return mutations.find_all(names)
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
