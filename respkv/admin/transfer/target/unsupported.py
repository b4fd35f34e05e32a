"""Collects the keys, commands and search indexes that respkv cannot import, to report them before the copy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from respkv.admin.transfer.declarations import FOREIGN_INDEXES
from respkv.admin.transfer.files import FileError
from respkv.admin.transfer.foreign import Conversion
from respkv.keyspace.system import RESERVED
from respkv.keyspace.values import KEY_BYTES_MAX

_EXAMPLES_MAX: Final = 3
_EXAMPLE_BYTES_MAX: Final = 60
_REASONS_MAX: Final = 50


class Unsupported:
    """Counts unsupported keys and commands by reason, and keeps a few key names for each reason.

    `skips` tells whether the import continues without them. `report` receives one line per reason.
    """

    def __init__(self, report: Callable[[str], None], *, skips: bool) -> None:
        self._report = report
        self.skips = skips
        self._counts: Counter[tuple[str, str]] = Counter()
        self._examples: dict[tuple[str, str], list[bytes]] = {}
        self._definitions: dict[str, bool] = {}  # whether each has been reported

    def add(self, noun: str, reason: str, key: bytes) -> None:
        """Records one `noun` ("key" or "command"). `reason` is printed after the count: "2 keys of type array"."""
        if (noun, reason) not in self._counts and len(self._counts) >= _REASONS_MAX:
            reason = "of other unsupported kinds"
        self._counts[noun, reason] += 1
        examples, shown = self._examples.setdefault((noun, reason), []), key[:_EXAMPLE_BYTES_MAX]
        if len(examples) < _EXAMPLES_MAX and shown not in examples:
            examples.append(shown)

    def add_definition(self, description: str) -> None:
        """Records a search index or alias. It is reported once, although all masters of a cluster have it."""
        self._definitions.setdefault(description, False)

    def add_foreign_indexes(self, conversion: Conversion | None) -> None:
        for description in conversion.omitted if conversion else [FOREIGN_INDEXES]:
            self.add_definition(description)

    def report(self) -> None:
        """Reports what was recorded since the last call. Raises FileError if there is anything, unless `skips`."""
        verdict = "warning: skipping" if self.skips else "cannot import"
        definitions = [description for description, is_reported in self._definitions.items() if not is_reported]
        self._definitions = dict.fromkeys(self._definitions, True)
        for description in definitions:
            self._report(f"{verdict} {description}")
        counts, examples = self._counts, self._examples
        self._counts, self._examples = Counter(), {}
        for (noun, reason), count in counts.items():
            names = ", ".join(repr(name.decode(errors="replace")) for name in examples[noun, reason])
            self._report(f"{verdict} {count} {noun}{'s' * (count > 1)} {reason} (for example {names})")
        if (counts or definitions) and not self.skips:
            raise FileError("the source has unsupported data; --skip-unsupported imports everything else")


def unsupported_name(key: bytes) -> str:
    """Returns the `reason` for `Unsupported.add` if respkv does not accept the name `key`, or an empty string."""
    if len(key) > KEY_BYTES_MAX:
        return f"with a name of more than {KEY_BYTES_MAX} bytes"
    return "with the prefix that respkv reserves for itself" if key.startswith(RESERVED) else ""


def unsupported_reason(key: bytes, unsupported_type: str) -> str:
    """Like `unsupported_name`, but also considers the key's value, as `files.Key.unsupported_type` describes it."""
    return f"of {unsupported_type}" if unsupported_type else unsupported_name(key)


def out_of_range(database: int) -> str:
    """Returns the `reason` for `Unsupported.add` for data in a database that the import's target does not have."""
    return f"in database {database}, which is out of range at the target"
