"""Reads a node's Prometheus metrics."""

from __future__ import annotations

import urllib.request

from tests.support.cluster import REPLY_S


def scrape(port: int) -> dict[str, float]:
    """Returns the value of each series, by its name and labels as the node prints them."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=REPLY_S) as response:
        lines = [line.rpartition(" ") for line in response.read().decode().splitlines() if not line.startswith("#")]
    return {series: float(value) for series, _, value in lines}
