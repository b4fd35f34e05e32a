"""`respkv server`: loads the configuration, and runs a node or checks whether it would start."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from respkv.cli.credentials import hide_from_process_list
from respkv.cli.output import resolve_path_argument, say, suggest_node
from respkv.cli.process import PID_FILE, running_pid
from respkv.config import Config, ConfigError, load, machine, options
from respkv.config.environment import CONFIG_VARIABLE
from respkv.constants.version import __version__
from respkv.reporting import suggestions
from respkv.system.imports import import_without

EXTRA_FLAGS: Final = ("--config", "--cluster-nodes")
CHECK_FLAG: Final = "--check-config"


def known_flags() -> set[str]:
    return {option.flag for option in options().values()}.union(EXTRA_FLAGS)


def run(
    flags: Mapping[str, str],
    on_started: Callable[[], None] = lambda: None,
    on_progress: Callable[[], None] = lambda: None,
) -> int:
    """Runs a node in the foreground and returns the exit status. Raises ConfigError.

    The callbacks are those of `respkv.node.node.run`.
    """
    file, given = _split_file(flags)
    loaded = load(file, flags=given)
    _direct_suggestions(loaded)
    # `respkv.health` reads the node's flags, and needs the key to connect to a port that speaks only TLS.
    hide_from_process_list(keep=["--tls-key-file-pass"] if loaded.tls_port == loaded.port else [])

    gc.disable()  # objects created by imports are permanent, so the collector need not scan them
    import_without("structlog", "rich")
    import_without("pysyncobj", "cryptography")
    from respkv.node import node
    from respkv.reporting import log
    from respkv.server import preflight

    gc.freeze()
    gc.enable()
    try:
        log.setup(loaded.log_level, loaded.log_format, loaded.log_file)
    except OSError as error:
        raise ConfigError("log-file", f"{loaded.log_file}: {error.strerror}") from None
    _check_options(loaded)
    preflight.create_directory(loaded)
    return node.run(loaded, on_started, on_progress)


def check(flags: Mapping[str, str]) -> int:
    """Prints what `run` would refuse or warn of, and returns the exit status of a refusal, or 0. Raises ConfigError."""
    file, given = _split_file(flags)
    hide_from_process_list()
    if file is None or file.name != machine.FILE:
        return _check_node(load(file, flags=given))
    for name in given:
        raise ConfigError(f"--{name}", f"does not apply to {machine.FILE}; set it there, or in the environment")
    from respkv.cli.machine import process_configs

    return max(map(_check_node, process_configs(file)), default=0)


def _check_node(config: Config) -> int:
    from respkv.node import start_check
    from respkv.reporting import log
    from respkv.server import preflight

    _direct_suggestions(config)
    log.setup("warning", config.log_format)
    if config.log_file is not None:
        preflight.check_log_file(config.log_file)
    pid = running_pid(config.dir)
    # Root checks for a service, because only root can read its configuration.
    _check_options(config, is_for_other_user=pid is not None and (config.dir / PID_FILE).stat().st_uid != os.geteuid())
    outcome = start_check.run(config, pid)
    say(f"{config.node}: respkv {__version__} would {outcome or 'refuse to start'}")
    return 0 if outcome else 1


def _split_file(flags: Mapping[str, str]) -> tuple[Path | None, dict[str, str]]:
    """Returns the configuration file, and the other flags."""
    given = dict(flags)
    if (config := given.pop("config", None)) is not None:
        return resolve_path_argument("--config", config), given
    variable = os.environ.get(CONFIG_VARIABLE)
    return resolve_path_argument(CONFIG_VARIABLE, variable) if variable else None, given


def _direct_suggestions(config: Config) -> None:
    suggest_node(config)
    suggestions.use_argument("DIR", config.dir)


def _check_options(config: Config, *, is_for_other_user: bool = False) -> None:
    """Logs the warnings about the configuration. Changes no files. Raises ConfigError."""
    from respkv.net import shared_port
    from respkv.node import engines
    from respkv.reporting import log
    from respkv.scripting import has_lua, missing_lua_warning
    from respkv.server import preflight

    for warning in config.warnings:
        log.get_logger().warning("config_remark", option=warning.option, reason=warning.reason)
    if config.appendfsync != "always":
        reason = (
            f"with {config.appendfsync}, a power failure can lose acknowledged writes; "
            "the default, always, syncs each write before it is acknowledged"
        )
        log.get_logger().warning("reduced_durability", option="appendfsync", reason=reason)
    if config.enable_scripts and not has_lua():
        log.get_logger().warning("config_remark", option="enable-scripts", reason=missing_lua_warning([config.node]))
    if config.shared_port:
        shared_port.check_supported(shared_port.OPTION)
    engines.check_startup(config)
    preflight.check(config)
    for option, reason in preflight.warnings(config).items():
        if not (option == "dir" and is_for_other_user):
            log.get_logger().warning("unsafe_configuration", option=option, reason=reason)
