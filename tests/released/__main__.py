"""Generates the fixture folder of a released version: python -m tests.released COMMIT

First add the commit to `_COMMITS` in `version.py`. Afterwards delete the previous release's `interface.json` and
`settings.toml`.

All its data directories get one workload. Files are small so that some are full, have hint files and are merged.

| name | contents |
| --- | --- |
| `stopped` | one node, shut down cleanly |
| `killed` | one node, killed |
| `powerless` | one node after power loss: writes that its shards had not synced are only in the journal |
| `cluster` | three nodes, shut down cleanly |
| `rocksdb` | one RocksDB node, killed (from 0.2.0) |
| `resharded` | three nodes after `shard add` and `shard remove 1`, shut down cleanly (from 0.2.0) |
| `archive` | the continuous backup of `resharded`, from before these changes and further writes (from 0.3.0) |
| `store` | a store written by `respkv.storage` as a library |
"""

from __future__ import annotations

import json
import lzma
import re
import shutil
import signal
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from respkv.admin.backup.directory import DirectoryDestination
from tests.released import datatypes, workload
from tests.released.interface import interface
from tests.released.version import HERE, Program, Version, cluster, single
from tests.support.archiving import ArchiverProcess, now_us, wait_restorable
from tests.support.cluster import NodeProcess, wait_until

SMALL = {"SEGMENT_BYTES": "64kb", "JOURNAL_SEGMENT_BYTES": "256kb"}

STORE = """
import json, sys
from respkv.storage.bitcask.bitcask import Bitcask

with Bitcask(sys.argv[1], segment_bytes=4096) as store:
    for i in range(300):
        store.put(b"key:%d" % (i % 100), b"value %d" % i, expire_ms=4_102_444_800_000 * (i % 7 == 0))
    for i in range(0, 100, 9):
        store.delete(b"key:%d" % i)
    store.merge()
    store.put(b"last", b"")
    records = {key.decode(): store.get(key) for key in store}
print(json.dumps({key: [r.value.decode(), r.expire_ms] for key, r in sorted(records.items())}))
"""


def write(version: Version, directory: Path) -> None:
    program = version.program(directory / "program")
    contents: dict[str, Any] = {}
    for name in ("stopped", "killed", "powerless"):
        with single(directory / name, program, **SMALL) as node:
            contents[name] = fill(node, directory / name, lose_power=name == "powerless")
            if name == "stopped":
                assert node.stop() == 0
        if name == "powerless":
            roll_back(directory / name)
    program.python("-m", "respkv", "cluster", str(directory / "cluster"), "--init-only", "--shards", "3")
    with cluster(directory / "cluster", program, **SMALL) as nodes:
        contents["cluster"] = fill(nodes.nodes[0], directory / "cluster" / "node-1")
        nodes.stop()
    with single(directory / "rocksdb", program, ENGINE="rocksdb", **SMALL) as node:
        contents["rocksdb"] = fill(node, None)
    shutil.copytree(directory / "cluster", directory / "resharded")
    with cluster(directory / "resharded", program, **SMALL) as nodes:
        contents["archive"] = reshard_with_backup(program, nodes.nodes[0], directory / "archive")
        contents["resharded"] = read(nodes.nodes[0])
        nodes.stop()
    contents["store"] = json.loads(program.python("-c", STORE, str(directory / "store")).splitlines()[-1])
    (directory / "interface").mkdir()
    offered = interface(program, directory / "interface")

    shutil.rmtree(version.folder, ignore_errors=True)
    version.folder.mkdir()
    for name in contents:
        with tarfile.open(version.folder / f"{name}.tar.xz", "w:xz") as archive:
            archive.add(directory / name, name)
    (version.folder / "contents.json.xz").write_bytes(lzma.compress(json.dumps(contents, indent=0).encode()))
    (version.folder / "interface.json").write_text(json.dumps(offered, indent=0) + "\n")
    (version.folder / "settings.toml").write_text(settings(program))


def fill(node: NodeProcess, data: Path | None, *, lose_power: bool = False) -> dict[str, Any]:
    """Writes the data and returns it. `data` is the node's directory, or None if it does not use Bitcask."""
    with node.client() as client:
        workload.begin(client)
        for kind in ("1.data", "0.hint") if data else ():
            wait_until(lambda: list(data.glob(f"shard-*/*.{kind}")), "files are merged and have hint files")  # noqa: B023
        if lose_power:
            node.freeze()
            for shard in data.glob("shard-*"):
                shutil.copytree(shard, data / f"synced.{shard.name}")
            node.thaw()
        workload.resume(client)
    datatypes.write(node, documents=True, filters=True)
    return read(node)


def read(node: NodeProcess) -> dict[str, Any]:
    with node.client() as client:
        return workload.contents(client) | {"datatypes": datatypes.contents(node)}


def reshard(program: Program, node: NodeProcess) -> None:
    for words in (("add",), ("remove", "1")):
        program.python("-m", "respkv", "shard", *words, "--yes", "--url", f"127.0.0.1:{node.port}")


def reshard_with_backup(program: Program, node: NodeProcess, archive: Path) -> dict[str, Any]:
    """Archives writes and shard changes. Returns the time at which the cluster still had its initial contents."""
    destination = DirectoryDestination(archive, creates=True)
    with ArchiverProcess(str(archive), archive.with_suffix(".log"), root=program.root) as archiver:
        archiver.start(node)
        wait_restorable(destination, archiver.check_running)
        unchanged_at_us = now_us()
        wait_restorable(destination, archiver.check_running)
        datatypes.modify(node, 1)
        reshard(program, node)
        datatypes.modify(node, 2)
        wait_restorable(destination, archiver.check_running)
        archiver.signal(signal.SIGTERM)
        assert archiver.exit_status() == 0
    return {"unchanged_at_us": unchanged_at_us}


def roll_back(data: Path) -> None:
    """Rolls the shards back to their state in the middle of the workload."""
    for synced in data.glob("synced.*"):
        shard = data / synced.name.removeprefix("synced.")
        shutil.rmtree(shard)
        synced.rename(shard)


def settings(program: Program) -> str:
    """Returns every option line of the version's conf/respkv.toml, uncommented."""
    lines = (program.root / "conf" / "respkv.toml").read_text().splitlines()
    return "\n".join(line[2:] for line in lines if re.match(r"# ([a-z-]+ = |\[\w+\])", line)) + "\n"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="released.") as temporary:
        write(Version(sys.argv[1]), Path(temporary))
    print(HERE / sys.argv[1])
