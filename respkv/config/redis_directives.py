"""Translates the directives of Redis and Valkey, from a `redis.conf` or from flags, to respkv's options.

A directive sets an option, has no effect, or is refused. Only directives that are known to be harmless are ignored, so
an unknown directive, which may be a security setting of a later version, is always refused.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from typing import Final

from respkv.config.redis import ALIASES, FIXED, WITHOUT_EFFECT
from respkv.config.tree import options
from respkv.config.values import choice

LOG_LEVELS: Final = {"debug": "debug", "verbose": "info", "notice": "info", "warning": "warning", "nothing": "error"}
"""Maps the values of `loglevel` to those of `log-level`."""

MULTI_WORD: Final = frozenset({
    "bind", "client-output-buffer-limit", "latency-tracking-info-percentiles", "oom-score-adj-values", "rdma-bind",
    "rename-command", "replicaof", "save", "shutdown-on-sigint", "shutdown-on-sigterm", "user", "loadmodule",
    "sentinel",
})  # fmt: skip
"""The directives that take several arguments."""

_RENAMED: Final = ALIASES | {
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
    "logfile": "log-file",
}

_ONE_ADDRESS: Final = "respkv announces one address to clients; replace this setting with cluster-announce-ip"
_ONE_CERTIFICATE: Final = "respkv presents tls-cert-file on all connections; remove this setting"
_UNSUPPORTED: Final[dict[str, tuple[str | None, str]]] = {  # the only accepted value, and why others are refused
    "bind-source-addr": ("", "respkv cannot choose the source address of its connections; remove this setting"),
    "cluster-announce-bus-port": ("0", "respkv has no cluster bus; nodes connect to the peer-port in cluster.nodes"),
    "client-default-resp": ("2", "a connection starts with RESP2; remove this setting and use HELLO 3"),
    "cluster-announce-client-ipv4": ("", _ONE_ADDRESS),
    "cluster-announce-client-ipv6": ("", _ONE_ADDRESS),
    "cluster-announce-tls-port": ("0", "respkv announces tls-cluster-port; remove this setting"),
    "cluster-enabled": ("no", "respkv does not join a Redis Cluster; remove this setting and use its cluster view"),
    "hide-user-data-from-log": ("no", "respkv cannot guarantee that its log omits user data; remove this setting"),
    "import-mode": ("no", "respkv has no import mode; remove this setting and use respkv import"),
    "loadmodule": (None, "respkv does not load modules; remove this setting"),
    "min-replicas-to-write": ("0", "a write needs a majority of cluster.replicas; remove this setting and set that"),
    "preload-file": ("", "respkv loads no file at its start; remove this setting and use respkv import"),
    "rdma-port": ("0", "respkv does not support RDMA; remove this setting"),
    "replicaof": ("no one", "respkv cannot be a replica of Redis; remove this setting and use respkv import"),
    "sentinel": (None, "respkv does not monitor Redis servers; for Sentinel clients, set sentinel-port"),
    "socket-mark-id": ("0", "respkv cannot mark its sockets; remove this setting"),
    "tls-ciphersuites": ("", "respkv cannot restrict the cipher suites of TLS 1.3; remove this setting"),
    "tls-client-cert-file": ("", _ONE_CERTIFICATE),
    "tls-client-key-file": ("", _ONE_CERTIFICATE),
    "tls-client-key-file-pass": ("", _ONE_CERTIFICATE),
    "tls-dh-params-file": ("", "respkv does not load Diffie-Hellman parameters; remove this setting"),
    "tls-expected-peer-name": ("", "respkv authenticates its peers by cluster.secret; remove this setting"),
    "tls-replication": ("no", "replace it with tls-cluster yes, which encrypts all traffic between nodes"),
    "tls-session-caching": ("yes", "respkv cannot disable TLS session resumption; remove this setting"),
    "unixsocketgroup": ("", "respkv cannot set the socket's group; remove this setting and use a setgid directory"),
}

_HARMLESS: Final = frozenset({
    "active-defrag-cycle-us", "aof-load-corrupt-tail-max-size", "aof-rewrite-cpulist", "appenddirname",
    "appendfilename", "array-slice-size", "array-sparse-kmax", "array-sparse-kmin",
    "bgsave-cpulist", "bio-cpulist", "cluster-announce-human-nodename", "cluster-blacklist-ttl",
    "cluster-compatibility-sample-ratio", "cluster-config-file", "cluster-config-save-behavior",
    "cluster-manual-failover-timeout", "cluster-slot-migration-handoff-max-lag-bytes",
    "cluster-slot-migration-log-max-len", "cluster-slot-migration-write-pause-timeout", "cluster-slot-stats-enabled",
    "commandlog-large-reply-max-len", "commandlog-large-request-max-len", "commandlog-reply-larger-than",
    "commandlog-request-larger-than", "dbfilename", "disable-thp", "dual-channel-replication-enabled",
    "extended-redis-compatibility", "hash-seed", "key-memory-histograms", "locale-collate", "log-timestamp-format",
    "lookahead", "max-new-connections-per-cycle", "max-new-tls-connections-per-cycle", "mptcp", "pidfile",
    "prefetch-batch-max-size", "primaryauth", "primaryuser", "proc-title-template", "rdb-version-check", "rdma-bind",
    "rdma-completion-vector", "rdma-rx-size", "repl-diskless-load", "repl-mptcp", "replica-full-sync-buffer-limit",
    "server-cpulist", "set-max-listpack-entries", "set-max-listpack-value", "slot-migration-max-failover-repl-bytes",
    "slowlog-entry-max-argc", "slowlog-entry-max-string-len", "stream-idmp-duration", "stream-idmp-maxsize",
    "syslog-facility", "syslog-ident", "tls-auto-reload-interval", "vset-force-single-threaded-execution",
    # Those that Redis 8.10 has added. respkv has no cluster bus, and its peers always authenticate.
    "backup-sealed-ttl", "backupdirname", "cluster-bus-port-protected-mode", "hash-max-template-entries",
    "hash-min-template-entries", "hash-rdb-load-max-template-entries", "hash-rdb-load-min-template-entries",
    "hash-rdb-load-template-disassembly-threshold", "repl-compression", "repl-compression-max-latency",
    # Settings for tests and debugging, which the sample redis.conf omits.
    "cluster-ping-interval", "debug-context", "enable-debug-assert", "events-per-io-thread",
    "loading-process-events-interval-bytes", "use-exit-on-panic", "watchdog-period",
    "cluster-slot-migration-max-archived-tasks", "cluster-slot-migration-sync-buffer-drain-timeout", "repl-rdb-channel",
})  # fmt: skip
"""Directives that are ignored whatever their value."""

_OBSOLETE: Final = frozenset({"list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands"})
"""Directives that Redis itself ignores."""


@cache
def redis_only() -> frozenset[str]:
    """Returns the names of the directives that are not also options of respkv."""
    return frozenset(
        {*FIXED, *WITHOUT_EFFECT, *_RENAMED, *_UNSUPPORTED, *_HARMLESS, *_OBSOLETE, "loglevel"} - options().keys()
    )


def canonical(name: str) -> str:
    """Returns respkv's name for the directive `name`, resolving aliases: `logfile` is `log-file`."""
    return "log-level" if name == "loglevel" else _RENAMED.get(name, name)


def joined(name: str, args: Sequence[str]) -> str:
    """Returns the arguments of the directive `name` as one value.

    Raises ValueError, whose text shows no argument, since one may be a password.
    """
    if not args and name != "save":
        raise ValueError("needs a value")
    if len(args) > 1 and canonical(name) not in MULTI_WORD:
        raise ValueError("takes one argument; quote a value with spaces, and put a comment on its own line")
    if name == "rename-command" and len(args) > 1:
        return " ".join(arg or '""' for arg in args)
    if name == "user" and len(args) > 1:
        return " ".join(map(_acl_word, args))
    return " ".join(args)


def _acl_word(word: str) -> str:
    """Returns an argument of the `user` directive in a form that keeps its meaning when the line is split at spaces.

    A password with whitespace is replaced by its SHA-256 hash rule. Raises ValueError for whitespace elsewhere, except
    in a parenthesized ACL selector.
    """
    if not any(character.isspace() for character in word):
        return word
    if word[0] in "><":
        return ("#" if word[0] == ">" else "!") + sha256(os.fsencode(word[1:])).hexdigest()
    if word[0] == "(" and word.index(")" if ")" in word else "(") == len(word) - 1 and word.isprintable():
        return word
    raise ValueError("only a password or a selector may contain spaces")


def translate(name: str, value: str) -> tuple[str, str] | None:
    """Returns the option and value that a directive in `redis_only()` sets, or None if it has no effect.

    Raises ValueError if its value is invalid or cannot be honored.
    """
    if name == "loglevel":
        return "log-level", LOG_LEVELS[choice(*LOG_LEVELS)(value)]
    name = canonical(name)
    if name in options():
        return name, value
    if name in _UNSUPPORTED:
        accepted, reason = _UNSUPPORTED[name]
        if value.lower() != accepted:
            raise ValueError(reason)
    elif name in WITHOUT_EFFECT and name not in _HARMLESS:
        WITHOUT_EFFECT[name][1](value)
    return None


def notice(name: str, value: str) -> str | None:
    """Returns a warning for an ignored directive whose effect an operator would expect, such as `daemonize yes`."""
    if (name, value.lower()) in (("appendonly", "no"), ("save", "")):
        return "has no effect: respkv always stores its data on disk"
    if (name, value.lower()) == ("daemonize", "yes"):
        return "has no effect: respkv stays in the foreground"
    if name == "supervised" and value.lower() != "no":
        return "has no effect: respkv does not notify a supervisor; with systemd, use Type=exec"
    return None
