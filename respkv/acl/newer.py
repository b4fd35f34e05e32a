"""Commands and ACL categories of Redis 8, its bundled modules and Valkey 9 that respkv lacks.

A rule that names one is accepted and dropped, because it can neither allow nor deny a command of respkv.
"""

from __future__ import annotations

from typing import Final

_CATEGORIES: Final = frozenset(("array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"))
_MODULES: Final = ("bf.", "cf.", "cms.", "ft.", "_ft.", "json.", "search.", "tdigest.", "timeseries.", "topk.", "ts.")
_COMMANDS: Final = frozenset({
    "arcount", "ardel", "ardelrange", "arget", "argetrange", "argrep", "arinfo", "arinsert", "arlastitems", "arlen",
    "armget", "armset", "arnext", "arop", "arring", "arscan", "arseek", "arset", "client|import-source", "clusterscan",
    "cluster|cancelslotmigrations", "cluster|flushslot", "cluster|getslotmigrations", "cluster|migrateslots",
    "cluster|migration", "cluster|syncslots", "commandlog", "hotkeys", "trimslots", "vadd", "vcard", "vdim", "vemb",
    "vgetattr", "vinfo", "vismember", "vlinks", "vrandmember", "vrange", "vrem", "vsetattr", "vsim", "xcfgset",
    "xidmprecord",
})  # fmt: skip


def is_unimplemented(name: str) -> bool:
    """Whether `name` exists in Redis 8, its modules or Valkey 9, but not in Redis 7.0 or respkv.

    `name` is a command, `command|subcommand` or `@category`, in lower case.
    """
    if name.startswith("@"):
        return name[1:] in _CATEGORIES
    return name in _COMMANDS or name.partition("|")[0] in _COMMANDS or name.startswith(_MODULES)
