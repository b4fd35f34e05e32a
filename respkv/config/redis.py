"""Redis parameters that are not respkv options, and how CONFIG GET and CONFIG SET treat them.

A `FIXED` parameter has one possible value, and CONFIG SET rejects any other because it would promise behavior that
respkv lacks (`replicaof`, `min-replicas-to-write` and so on).

A parameter in `WITHOUT_EFFECT` is accepted and reported, so that tools and scripts that set it keep working. It changes
nothing, except that encoding thresholds such as `set-max-intset-entries` affect replies as in Redis (OBJECT ENCODING,
for example). It cannot be set by a file, flag or environment variable, and a restart resets it. `appendonly no` is
accepted because it only asks for a weaker guarantee.
"""

from __future__ import annotations

from typing import Any, Final

from respkv.config.values import (
    INT_MAX,
    LONG_MAX,
    ULONG_MAX,
    Parser,
    choice,
    integer,
    memory,
    parse_strtoll,
    split,
    text,
    yes_no,
)

FIXED: Final = {
    "always-show-logo": "no", "aof_rewrite_cpulist": "", "bgsave_cpulist": "", "bind-source-addr": "",
    "bio_cpulist": "", "cluster-announce-bus-port": "0", "cluster-announce-tls-port": "0", "cluster-enabled": "no",
    "cluster-replica-no-failover": "no", "daemonize": "no", "enable-module-command": "no",
    "enable-protected-configs": "no", "io-threads": "1", "io-threads-do-reads": "no", "min-replicas-max-lag": "10",
    "min-replicas-to-write": "0", "oom-score-adj": "no", "rdbchecksum": "yes", "replicaof": "",
    "sanitize-dump-payload": "yes", "server_cpulist": "", "set-proc-title": "no", "shutdown-on-sigint": "default",
    "shutdown-on-sigterm": "default", "socket-mark-id": "0", "supervised": "no", "syslog-enabled": "no",
    "tls-ciphersuites": "", "tls-client-cert-file": "", "tls-client-key-file": "", "tls-client-key-file-pass": "",
    "tls-dh-params-file": "", "tls-prefer-server-ciphers": "yes", "tls-replication": "no",
}  # fmt: skip

IMMUTABLE: Final = frozenset({
    "aclfile", "always-show-logo", "aof_rewrite_cpulist", "bgsave_cpulist", "bio_cpulist", "cluster-enabled",
    "cluster-port", "daemonize", "databases", "enable-debug-command", "enable-module-command",
    "enable-protected-configs", "io-threads", "io-threads-do-reads", "logfile", "rdbchecksum", "replicaof",
    "server_cpulist", "set-proc-title", "slaveof", "socket-mark-id", "supervised", "syslog-enabled", "tcp-backlog",
    "unixsocket", "unixsocketperm",
})  # fmt: skip
"""The parameters that CONFIG SET rejects even with their current value, as in Redis."""

VALKEY_ZONE: Final = "availability-zone"
"""Valkey's name for `zone`. Unlike the other aliases, it is also accepted in TOML and in the environment."""

ALIASES: Final = {
    VALKEY_ZONE: "zone",
    "cluster-slave-no-failover": "cluster-replica-no-failover",
    "cluster-slave-validity-factor": "cluster-replica-validity-factor",
    "hash-max-ziplist-entries": "hash-max-listpack-entries", "hash-max-ziplist-value": "hash-max-listpack-value",
    "list-max-ziplist-size": "list-max-listpack-size", "lua-time-limit": "busy-reply-threshold",
    "min-slaves-max-lag": "min-replicas-max-lag", "min-slaves-to-write": "min-replicas-to-write",
    "repl-ping-slave-period": "repl-ping-replica-period", "slave-announce-ip": "replica-announce-ip",
    "slave-announce-port": "replica-announce-port", "slave-ignore-maxmemory": "replica-ignore-maxmemory",
    "slave-lazy-flush": "replica-lazy-flush", "slave-priority": "replica-priority",
    "slave-read-only": "replica-read-only", "slave-serve-stale-data": "replica-serve-stale-data",
    "slaveof": "replicaof", "zset-max-ziplist-entries": "zset-max-listpack-entries",
    "zset-max-ziplist-value": "zset-max-listpack-value",
}  # fmt: skip
"""Maps each alternative name to the parameter's canonical name."""

_SWITCHES: Final = {
    "activedefrag": "no", "activerehashing": "yes", "aof-disable-auto-gc": "no", "aof-load-truncated": "yes",
    "aof-rewrite-incremental-fsync": "yes", "aof-timestamp-enabled": "no", "aof-use-rdb-preamble": "yes",
    "appendonly": "yes", "cluster-allow-pubsubshard-when-down": "yes",
    "cluster-allow-replica-migration": "yes", "cluster-allow-reads-when-down": "no",
    "cluster-require-full-coverage": "yes", "crash-log-enabled": "yes", "crash-memcheck-enabled": "yes",
    "dynamic-hz": "yes", "jemalloc-bg-thread": "yes", "lazyfree-lazy-eviction": "no", "lazyfree-lazy-expire": "no",
    "lazyfree-lazy-server-del": "no", "lazyfree-lazy-user-del": "no", "lazyfree-lazy-user-flush": "no",
    "no-appendfsync-on-rewrite": "no", "rdb-del-sync-files": "no", "rdb-save-incremental-fsync": "yes",
    "rdbcompression": "yes", "repl-disable-tcp-nodelay": "no", "repl-diskless-sync": "yes", "replica-announced": "yes",
    "replica-ignore-disk-write-errors": "no", "replica-ignore-maxmemory": "yes", "replica-lazy-flush": "no",
    "replica-read-only": "yes", "replica-serve-stale-data": "yes", "stop-writes-on-bgsave-error": "yes",
    "tls-session-caching": "yes",
}  # fmt: skip
HIDDEN: Final = frozenset(("key-load-delay", "rdb-key-save-delay"))
"""Parameters for Redis's test suite. CONFIG GET returns them by exact name only."""
_NUMBERS: Final = {  # default, minimum, maximum
    "active-defrag-cycle-max": (25, 1, 99), "active-defrag-cycle-min": (1, 1, 99),
    "active-defrag-max-scan-fields": (1000, 1, LONG_MAX), "active-defrag-threshold-lower": (10, 0, 1000),
    "active-defrag-threshold-upper": (100, 0, 1000), "active-expire-effort": (1, 1, 10),
    "auto-aof-rewrite-percentage": (100, 0, INT_MAX),
    "cluster-migration-barrier": (1, 0, INT_MAX), "cluster-node-timeout": (15_000, 0, LONG_MAX),
    "cluster-replica-validity-factor": (10, 0, INT_MAX), "hash-max-listpack-entries": (512, 0, LONG_MAX),
    "key-load-delay": (0, ~INT_MAX, INT_MAX), "rdb-key-save-delay": (0, ~INT_MAX, INT_MAX),
    "list-compress-depth": (0, 0, INT_MAX), "list-max-listpack-size": (-2, ~INT_MAX, INT_MAX),
    "maxmemory-eviction-tenacity": (10, 0, 100), "repl-backlog-ttl": (3600, 0, LONG_MAX),
    "repl-diskless-sync-delay": (5, 0, INT_MAX), "repl-diskless-sync-max-replicas": (0, 0, INT_MAX),
    "repl-ping-replica-period": (10, 1, INT_MAX), "repl-timeout": (60, 1, INT_MAX),
    "replica-priority": (100, 0, INT_MAX),
    "set-max-intset-entries": (512, 0, LONG_MAX), "shutdown-timeout": (10, 0, INT_MAX),
    "stream-node-max-entries": (100, 0, LONG_MAX), "tls-session-cache-size": (20_480, 0, INT_MAX),
    "tls-session-cache-timeout": (300, 0, INT_MAX), "zset-max-listpack-entries": (128, 0, LONG_MAX),
}  # fmt: skip
_SIZES: Final = {  # default, minimum, maximum
    "active-defrag-ignore-bytes": (100 << 20, 1, LONG_MAX), "auto-aof-rewrite-min-size": (64 << 20, 0, LONG_MAX),
    "cluster-link-sendbuf-limit": (0, 0, ULONG_MAX), "hash-max-listpack-value": (64, 0, LONG_MAX),
    "hll-sparse-max-bytes": (3000, 0, LONG_MAX), "stream-node-max-bytes": (4096, 0, LONG_MAX),
    "zset-max-listpack-value": (64, 0, LONG_MAX),
}  # fmt: skip
_CHOICES: Final = {  # the first is the default
    "propagation-error-behavior": ("ignore", "panic", "panic-on-replicas"),
    "repl-diskless-load": ("disabled", "on-empty-db", "swapdb"),
}
_TEXTS: Final = ("ignore-warnings", "masterauth", "masteruser")


def _save_points(value: str) -> str:
    """Parses `save`: pairs of seconds and changes."""
    try:
        numbers = [parse_strtoll(word) for word in split(value)]
    except ValueError:
        numbers = [0]
    if len(numbers) % 2 or min(numbers[::2], default=1) < 1 or min(numbers[1::2], default=0) < 0:
        raise ValueError("Invalid save parameters")
    return " ".join(map(str, numbers))


def _clamped(parse: Parser, low: int, high: int) -> Parser:
    """Returns a parser that clamps the result of `parse` to the range from `low` to `high`."""
    return lambda value: min(max(parse(value), low), high)


def _oom_scores(value: str) -> str:
    """Parses `oom-score-adj-values`: the scores of a master, a replica and a child process."""
    words = split(value)
    if len(words) != 3:
        raise ValueError("wrong number of arguments")
    wrong = "Invalid oom-score-adj-values, elements must be between -2000 and 2000."
    try:
        numbers = [parse_strtoll(word) for word in words]
    except ValueError:
        raise ValueError(wrong) from None
    if any(abs(number) > 2000 for number in numbers):
        raise ValueError(wrong)
    return " ".join(map(str, numbers))


def _without_effect() -> dict[str, tuple[str, Parser]]:
    found: dict[str, tuple[str, Parser]] = {
        "hz": ("10", _clamped(integer(0, INT_MAX), 1, 500)),
        "oom-score-adj-values": ("0 200 800", _oom_scores),
        "repl-backlog-size": (str(1 << 20), _clamped(memory(1, LONG_MAX), 16 << 10, LONG_MAX)),
        "save": ("", _save_points),
    }
    for name, switch in _SWITCHES.items():
        found[name] = (switch, yes_no)
    for name, (default, minimum, maximum) in _NUMBERS.items():
        found[name] = (str(default), integer(minimum, maximum))
    for name, (default, minimum, maximum) in _SIZES.items():
        found[name] = (str(default), memory(minimum, maximum))
    for name, words in _CHOICES.items():
        found[name] = (words[0], choice(*words))
    for name in _TEXTS:
        found[name] = ("", text())
    return found


WITHOUT_EFFECT: Final = _without_effect()
"""Maps each parameter without effect to its default and its parser. Parsed values are stored as text."""


def as_text(value: Any) -> str:
    """Formats a value as CONFIG GET shows it."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:f}".rstrip("0").removesuffix(".")
    if type(value) is tuple:  # named tuples have their own format
        return " ".join(map(as_text, value))
    return "" if value is None else str(value)
