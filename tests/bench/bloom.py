"""Measures the cost of Bloom filter commands on one node, beside SADD, and the rate of false positives."""

import itertools
import os
import statistics
from pathlib import Path

from tests.bench.processes import cpu_seconds
from tests.bench.sharding import markdown
from tests.support.cluster import running_cluster
from tests.support.wire import Wire

PIPELINE = 100
COMMANDS_PER_ROUND = 5000
LARGE_CAPACITY, LARGE_BYTES, CHUNK_BYTES = 72_500_000, 99_000_000, 1_000_000
LOADS = {  # each round fills 100 new small keys with 50 items
    "`SADD`, small sets": "SADD set:{key} {item}",
    "`BF.ADD`, small filters": "BF.ADD small:{key} {item}",
    "`BF.ADD`, a new filter of 100 MB": "BF.ADD new {item}",
    "`BF.ADD`, a half-set filter of 100 MB": "BF.ADD dense {item}",
    "The same items again": "BF.ADD dense {item}",
    "`BF.EXISTS` of these items": "BF.EXISTS dense {item}",
    "`BF.EXISTS` of absent items": "BF.EXISTS dense x{item}",
}


def tables(directory: Path, rounds: int) -> list[str]:
    with running_cluster(directory, 1, 1, start=False) as cluster:
        (node,) = cluster.nodes
        node.options = {"COLLECTION_MEMORY": "1gb"}  # instead of the tests' small files
        cluster.start()
        with Wire(node.port) as wire:
            return [_costs(wire, node.pid, rounds), _error_rates(wire)]


def _written_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().split()[3])


def _costs(wire: Wire, pid: int, rounds: int) -> str:
    wire.pipeline(*(f"BF.RESERVE {key} 0.01 {LARGE_CAPACITY}" for key in ("new", "dense")))
    for end in range(CHUNK_BYTES, LARGE_BYTES + 1, CHUNK_BYTES):
        assert wire([b"BF.LOADCHUNK", b"dense", b"%d" % (end + 1), os.urandom(CHUNK_BYTES)]) == b"OK"
    samples = {title: [] for title in LOADS}
    for number, (title, line) in itertools.product(range(rounds), LOADS.items()):
        cpu_s, written = cpu_seconds([pid]), _written_bytes(pid)
        for first in range(number * COMMANDS_PER_ROUND, (number + 1) * COMMANDS_PER_ROUND, PIPELINE):
            lines = (line.format(key=f"{number}:{n}", item=f"item:{first + n:011}") for n in range(PIPELINE))
            assert set(wire.pipeline(*lines)) <= {0, 1}
        samples[title].append((1e6 * (cpu_seconds([pid]) - cpu_s), _written_bytes(pid) - written))
    rows = [
        [title, *(f"{statistics.mean(column) / COMMANDS_PER_ROUND:.0f}" for column in zip(*each, strict=True))]
        for title, each in samples.items()
    ]
    title = f"Per command, in pipelines of {PIPELINE}, as means of {rounds} rounds"
    return markdown(title, ["", "CPU µs", "Bytes written to the journal and the data files"], rows)


def _error_rates(wire: Wire) -> str:
    def count(command: str, start: int, stop: int) -> int:
        batches = (" ".join(map(str, range(first, first + 1000))) for first in range(start, stop, 1000))
        return sum(sum(wire(f"{command} rate {batch}")) for batch in batches)

    rows = []
    for parameters in ("0.01 100000", "0.01 100000 NONSCALING", "0.01 10000", "0.01 100", "0.001 10000"):
        wire.pipeline("DEL rate", f"BF.RESERVE rate {parameters}")
        count("BF.MADD", 0, 100_000)
        absent, false_positives = 100_000 - count("BF.MEXISTS", 0, 100_000), count("BF.MEXISTS", 100_000, 300_000)
        rows.append([f"`{parameters}`", str(absent), f"{false_positives / 200_000:.5f}"])
    return markdown("After 100,000 adds", ["`BF.RESERVE`", "Added but absent", "Error rate of 200,000 lookups"], rows)
