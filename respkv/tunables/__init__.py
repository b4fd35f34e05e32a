"""The internal timeouts and size limits that tests change. Operators use the options in `respkv.config` instead.

A node receives one `Tunables` and passes it to its components. A limit that no test changes stays a constant in the
module that uses it.
"""

from __future__ import annotations

import os
from typing import Final

import msgspec

from respkv.tunables.tools import ToolTunables

VARIABLE: Final = "RESPKVTEST_TUNABLES"


class Tunables(ToolTunables, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The defaults are the shipped values."""

    @classmethod
    def from_environment(cls) -> Tunables:
        """Returns the tunables of this process. A test that starts it may set `VARIABLE` to a JSON object."""
        return msgspec.json.decode(os.environ.get(VARIABLE) or "{}", type=cls)


DEFAULT_TUNABLES: Final = Tunables()
