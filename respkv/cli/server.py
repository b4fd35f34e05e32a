"""`respkv server`: loads the configuration and runs a node."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Mapping
from typing import Final

from respkv.cli.credentials import hide_from_process_list
from respkv.cli.output import resolve_path_argument, suggest_node
from respkv.config import ConfigError, load, options
from respkv.config.environment import CONFIG_VARIABLE
from respkv.reporting import suggestions
from respkv.system.imports import import_without

EXTRA_FLAGS: Final = ("--config", "--cluster-nodes")


def known_flags() -> set[str]:
    return {option.flag for option in options().values()}.union(EXTRA_FLAGS)


def run(
    flags: Mapping[str, str],
    on_listening: Callable[[], None] = lambda: None,
    on_progress: Callable[[], None] = lambda: None,
) -> int:
    """Runs a node in the foreground and returns the exit status. Raises ConfigError.

    The callbacks are those of `respkv.node.node.run`.
    """
    given = dict(flags)
    config = given.pop("config", None)
    file = None if config is None else resolve_path_argument("--config", config)
    if file is None and os.environ.get(CONFIG_VARIABLE):
        file = resolve_path_argument(CONFIG_VARIABLE, os.environ[CONFIG_VARIABLE])
    loaded = load(file, flags=given)
    suggest_node(loaded)
    suggestions.use_argument("DIR", loaded.dir)
    # `respkv.health` reads the node's flags, and needs the key to connect to a port that speaks only TLS.
    hide_from_process_list(keep=["--tls-key-file-pass"] if loaded.tls_port == loaded.port else [])

    gc.disable()  # objects created by imports are permanent, so the collector need not scan them
    import_without("structlog", "rich")
    import_without("pysyncobj", "cryptography")
    from respkv.net import shared_port
    from respkv.node import engines, node
    from respkv.reporting import log
    from respkv.scripting import has_lua, missing_lua_warning
    from respkv.server import preflight

    gc.freeze()
    gc.enable()
    try:
        log.setup(loaded.log_level, loaded.log_format, loaded.log_file)
    except OSError as error:
        raise ConfigError("log-file", f"{loaded.log_file}: {error.strerror}") from None
    for warning in loaded.warnings:
        log.get_logger().warning("config_remark", option=warning.option, reason=warning.reason)
    if loaded.appendfsync != "always":
        reason = (
            f"with {loaded.appendfsync}, a power failure can lose acknowledged writes; "
            "the default, always, syncs each write before it is acknowledged"
        )
        log.get_logger().warning("reduced_durability", option="appendfsync", reason=reason)
    if loaded.enable_scripts and not has_lua():
        log.get_logger().warning("config_remark", option="enable-scripts", reason=missing_lua_warning([loaded.node]))
    if loaded.shared_port:
        shared_port.check_supported(shared_port.OPTION)
    engines.check_startup(loaded)
    preflight.check(loaded)
    for option, reason in preflight.warnings(loaded).items():
        log.get_logger().warning("unsafe_configuration", option=option, reason=reason)
    return node.run(loaded, on_listening, on_progress)
