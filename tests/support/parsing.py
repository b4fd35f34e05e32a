"""Feeds input to the request parsers."""

from __future__ import annotations

from respkv.resp.parser import Parser, ProtocolError
from respkv.resp.strict import StrictParser


def parsed(parser: Parser | StrictParser, chunks: list[bytes]) -> tuple[list[list[bytes]], str | None]:
    """Returns the commands parsed from `chunks`, and the text of the error that ends them."""
    commands: list[list[bytes]] = []
    try:
        for chunk in chunks:
            commands += parser.feed(chunk)
    except ProtocolError as error:
        return commands + error.commands, error.text
    return commands, None
