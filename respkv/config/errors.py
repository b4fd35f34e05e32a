"""The error for an invalid configuration or command-line argument."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ConfigError(ValueError):
    """An invalid configuration. `option` is the name as the user wrote it, and `str()` is the whole message."""

    def __init__(self, option: str, reason: str) -> None:
        super().__init__(f"{option}: {reason}")
        self.option = option
        self.reason = reason


@contextmanager
def parsing(option: str) -> Iterator[None]:
    """Raises a ValueError of the block as a ConfigError that names `option`."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(option, str(error)) from None
