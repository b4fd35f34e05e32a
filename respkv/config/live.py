"""The configuration of a running server, as CONFIG GET reports it and CONFIG SET changes it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from respkv.config import timeouts
from respkv.config.errors import ConfigError, parsing
from respkv.config.limits import OutputLimits, output_limits
from respkv.config.redis import ALIASES, FIXED, IMMUTABLE, WITHOUT_EFFECT, as_text
from respkv.config.redis_directives import LOG_LEVELS
from respkv.config.tree import Config, options
from respkv.config.values import Parser, choice, lines

# The inverse of `LOG_LEVELS`. `info` maps to `notice`, which comes after `verbose` there.
_REDIS_LOG_LEVELS: Final = {ours: theirs for theirs, ours in LOG_LEVELS.items()}


@dataclass(frozen=True)
class Parameter:
    """One parameter of CONFIG GET.

    CONFIG SET may change it if it is `live`; otherwise it is a *fixed parameter*. `parse` converts text to a value or
    raises ValueError.
    """

    value: str = dataclasses.field(repr=False)  # may be a password
    live: bool
    field: str | None = None  # the field of `Config`; None if the parameter has no effect
    parse: Parser | None = None
    immutable: bool = False  # Redis also rejects every CONFIG SET of it

    def accepts(self, text: str) -> bool:
        """Whether CONFIG SET accepts `text`.

        A fixed parameter accepts only its current value, and an `immutable` one not even that.
        """
        return self.live or (text == self.value and not self.immutable)


def _log_level(value: object) -> str:
    return LOG_LEVELS[choice(*LOG_LEVELS)(value)]


def parameters(config: Config, remembered: Mapping[str, str] | None = None) -> dict[str, Parameter]:
    """Returns every parameter of CONFIG GET by name. The options in the TOML file's `[cluster]` table are omitted.

    `remembered` holds the values that CONFIG SET has given to Redis parameters that respkv accepts only for
    compatibility.
    """
    found = {name: Parameter(value, live=False, immutable=name in IMMUTABLE) for name, value in FIXED.items()}
    for name, (default, parse) in WITHOUT_EFFECT.items():
        found[name] = Parameter((remembered or {}).get(name, default), live=True, parse=parse)
    found["logfile"] = Parameter(as_text(config.log_file), live=False, immutable=True)
    found["loglevel"] = Parameter(_REDIS_LOG_LEVELS[config.log_level], live=True, field="log_level", parse=_log_level)
    for name, option in options().items():
        if "." in name:
            continue
        current = getattr(config, option.field)
        if option.parse is not lines:  # as in Redis, CONFIG GET omits multi-line options
            # A new output limit may name only some classes, so its parser needs the current value.
            parser = output_limits(current) if isinstance(current, OutputLimits) else option.parse
            found[name] = Parameter(as_text(current), option.live, option.field, parser, name in IMMUTABLE)
    for alias, name in ALIASES.items():
        found[alias] = found[name]
    return found


class Live:
    """Holds the current `config`. A component that caches a changeable value registers with `watch`."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.changed: set[str] = set()  # the fields of `Config` that have changed since startup
        self.last_set: frozenset[str] = frozenset()  # for guards: the fields of the last `set`, changed or not
        self._remembered: dict[str, str] = {}
        self._parameters: dict[str, Parameter] | None = None
        self._watchers: list[Callable[[Config], None]] = []
        self._guards: list[Callable[[Config], None]] = [timeouts.check]

    def watch(self, watcher: Callable[[Config], None]) -> None:
        """Calls `watcher` with the configuration now and after each change."""
        self._watchers.append(watcher)
        watcher(self.config)

    def parameters(self) -> Mapping[str, Parameter]:
        """Returns the parameters of CONFIG GET. The result is shared until the next change, so do not modify it."""
        if self._parameters is None:
            self._parameters = parameters(self.config, self._remembered)
        return self._parameters

    def number(self, name: str) -> int:
        """Returns the current value of a numeric Redis parameter that is not a respkv option, such as `hz`."""
        return int(self._remembered.get(name, WITHOUT_EFFECT[name][0]))

    def guard(self, check: Callable[[Config], None]) -> None:
        """Registers `check` to validate each new configuration; it raises ConfigError to reject one."""
        self._guards.append(check)

    def set(self, pairs: Mapping[str, str]) -> None:
        """Sets all parameters in `pairs` (name to text), or none of them.

        Raises KeyError(name) for an unknown name, and ConfigError for a fixed parameter or a rejected value.
        """
        config, remembered = self.checked(pairs)
        self.changed |= {field for field in self.last_set if getattr(config, field) != getattr(self.config, field)}
        self._remembered |= remembered
        self.adapt(config)

    def checked(self, pairs: Mapping[str, str]) -> tuple[Config, dict[str, str]]:
        """Returns the configuration and the compatibility parameters that `set` would install. Raises like `set`."""
        known = self.parameters()
        changes: dict[str, Any] = {}
        remembered: dict[str, str] = {}
        for name, text in pairs.items():
            parameter = known[name]
            if not parameter.accepts(text):
                raise ConfigError(name, "can't set immutable config")
            if not parameter.live or parameter.parse is None:
                continue  # a fixed parameter is set to its current value
            with parsing(name):
                value = parameter.parse(text)
            if parameter.field is None:
                remembered[ALIASES.get(name, name)] = as_text(value)
            else:
                changes[parameter.field] = value
        config, self.last_set = dataclasses.replace(self.config, **changes), frozenset(changes)
        for check in self._guards:
            check(config)
        return config, remembered

    def adapt(self, config: Config) -> None:
        """Installs `config` and notifies the watchers, without the checks registered by `guard`.

        The server uses it for its own changes, such as lowering `maxclients` to fit the limit on open files.
        """
        self.config, self._parameters = config, None
        for watcher in self._watchers:
            watcher(config)
