"""Decides when an import must not be connected to its source as a replica.

A master takes two decisions by its connected replicas, even if they acknowledge no write. It accepts writes if they
reach `min-replicas-to-write`, although an import cannot take over from it. And it delays a shutdown, with its writes
paused, until they have caught up, which an import never reports.
"""

from __future__ import annotations

import re

from respkv.admin.client import Address, ClientError, parse_info
from respkv.admin.transfer.pipeline import Pipeline


class Presence:
    """Queries the server at `address` over a connection of its own. Only one thread at a time may use it."""

    def __init__(self, address: Address, timeout_s: float) -> None:
        self._address = address
        self._timeout_s = timeout_s
        self._server: Pipeline | None = None

    def objection(self, received_offset: int, *, is_connected: bool) -> str:
        """Returns why the import must be disconnected now, or an empty string. Raises ClientError."""
        try:
            self._server = self._server or Pipeline(self._address, self._timeout_s)
            info = parse_info(self._server.text("INFO"))
            if "shutdown_in_milliseconds" in info and received_offset >= int(info["master_repl_offset"]):
                return f"{self._address} is shutting down"
            if "min_slaves_good_slaves" in info and info["role"] == "master":  # the field exists only with the option
                return self._missing_replicas(self._server, info, is_connected=is_connected)
        except ClientError:
            self.close()
            raise
        return ""

    def _missing_replicas(self, server: Pipeline, info: dict[str, str], *, is_connected: bool) -> str:
        reply = server.ask([("CONFIG", "GET", "min-slaves-*")])[0]
        if not isinstance(reply, list):
            raise ClientError(
                f"{self._address} would count the import towards its min-replicas-to-write, which cannot be read "
                f"({reply}); grant +config|get, or import from a replica",
                "ERR",
            )
        options = dict(zip(reply[::2], map(int, reply[1::2]), strict=True))
        links = [
            dict(re.findall(r"(\w+)=([^,]*)", text)) for name, text in info.items() if re.fullmatch(r"slave\d+", name)
        ]
        imports = sum(link["port"] == "0" for link in links) + (not is_connected)  # an import announces no port
        good = sum(
            link["port"] != "0" and link["state"] == "online" and int(link["lag"]) <= options[b"min-slaves-max-lag"]
            for link in links
        )
        if good < options[b"min-slaves-to-write"] <= good + imports:
            return (
                f"{self._address} would reach its min-replicas-to-write only by counting the import; give it another "
                "replica, or lower that option"
            )
        return ""

    def close(self) -> None:
        if self._server:
            self._server.close()
            self._server = None
