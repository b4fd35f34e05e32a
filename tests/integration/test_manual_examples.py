"""Runs the examples of docs/json.md, docs/search.md and docs/bloom-filters.md against a real node."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

import respkv
from tests.docs.text import DOCS
from tests.support.markdown import promised_output, python_program, section
from tests.support.running import embedded_server

pytestmark = pytest.mark.slow

ADDRESS = "redis.Redis(port=7001,"


@pytest.fixture(scope="module")
def server() -> Iterator[respkv.Server]:
    with embedded_server(appendfsync="no") as server:
        yield server


def run_examples(page: Path, server: respkv.Server, capsys: pytest.CaptureFixture[str]) -> redis.Redis:
    """Runs the `python` blocks of a page as one program, checks its output, and returns its client."""
    program = python_program(page.read_text())
    assert ADDRESS in program
    names = {}
    exec(program.replace(ADDRESS, f"redis.Redis(port={server.port},"), names)
    assert capsys.readouterr().out.splitlines() == promised_output(program) != []
    return names["client"]


def first_table(text: str) -> list[list[list[str]]]:
    """Returns the code spans in each cell of the first table's body."""
    rows = re.search(r"^\| ---.*\n((?:\|.*\n)+)", text, re.MULTILINE)[1].splitlines()
    return [[re.findall("`([^`]+)`", cell.replace(r"\|", "|")) for cell in row.split(" | ")] for row in rows]


def test_the_json_examples_and_paths_give_the_results_shown(server, capsys):
    page = DOCS / "json.md"
    with run_examples(page, server, capsys) as client:
        client.set_response_callback("JSON.GET", str)  # the table shows the reply before redis-py parses it
        for paths, _, [result] in first_table(section(page, "Paths")):
            assert {client.execute_command("JSON.GET", "order:1", path) for path in paths} == {result}, paths


def test_the_bloom_filter_example_gives_the_results_shown(server, capsys):
    run_examples(DOCS / "bloom-filters.md", server, capsys).close()


def test_the_search_examples_give_the_results_shown_and_every_query_finds_a_document(server, capsys):
    page = DOCS / "search.md"
    with run_examples(page, server, capsys) as client:
        queries = [query for row in first_table(section(page, "Queries")) for query in row[0]]
        assert "green | black" in queries
        assert [query for query in queries if not client.ft("products").search(query).total] == []
