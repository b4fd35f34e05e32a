"""The limits on concurrent queries of nodes. The descriptor budget reads them without importing the dashboard."""

from __future__ import annotations

from typing import Final

QUERIES_IN_FLIGHT: Final = 16
"""The nodes that one sample of a cluster queries at a time, each with a thread and a connection."""

SAMPLES_MAX: Final = 4
"""The samples that a node's dashboard takes at a time."""
