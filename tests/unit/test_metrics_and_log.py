"""Tests the Prometheus endpoint and the console and JSON log formats."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from pathlib import Path
from urllib.request import urlopen

import pytest

from respkv.reporting import log
from respkv.reporting.histogram import BOUNDS_SECONDS, Histogram
from respkv.server.metrics.prometheus import Metrics, serve
from tests.support.cluster import free_ports


def test_metrics_are_read_at_scrape_time() -> None:
    port = free_ports(1)
    counts = {"commands": 5, ("0",): 7}
    metrics = Metrics()
    metrics.register("commands_total", "Commands.", lambda: counts["commands"], kind="counter")
    metrics.register("shard_keys", "Keys.", lambda: {("0",): counts["0",], ("1",): 2}, labels=("shard",))
    fsync = Histogram()
    metrics.register_histogram("fsync_seconds", "Time of a sync.", fsync)
    stop = asyncio.run(serve(metrics.application(), port, ["127.0.0.1"]))
    try:
        counts["commands"] = 6
        fsync.observe(0.001)
        fsync.observe(100.0)
        lines = urlopen(f"http://127.0.0.1:{port}/metrics").read().decode().splitlines()
    finally:
        stop()
    assert "respkv_commands_total 6.0" in lines
    assert 'respkv_shard_keys{shard="0"} 7.0' in lines
    assert 'respkv_fsync_seconds_bucket{le="0.0008"} 0.0' in lines
    assert 'respkv_fsync_seconds_bucket{le="0.0016"} 1.0' in lines
    assert 'respkv_fsync_seconds_bucket{le="+Inf"} 2.0' in lines
    assert "respkv_fsync_seconds_count 2.0" in lines


def _require_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 on loopback")


@pytest.mark.parametrize("addresses", [["127.0.0.1", "-::1", "-192.0.2.1"], ["0.0.0.0", "-::"]])
def test_metrics_are_served_on_every_address(addresses: list[str]) -> None:
    _require_ipv6()
    port = free_ports(1)
    stop = asyncio.run(serve(Metrics().application(), port, addresses))
    try:
        for host in ("[::1]", "127.0.0.1"):
            with urlopen(f"http://{host}:{port}/metrics") as response:
                assert response.status == 200
    finally:
        stop()


def test_metrics_on_every_ipv6_address_are_not_served_over_ipv4() -> None:
    _require_ipv6()
    port = free_ports(1)
    stop = asyncio.run(serve(Metrics().application(), port, ["::"]))
    try:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port)).close()
    finally:
        stop()


def test_histogram_upper_bounds_are_inclusive() -> None:
    histogram = Histogram()
    histogram.observe(BOUNDS_SECONDS[3])
    assert [count for _, count in histogram.buckets()[:5]] == [0.0, 0.0, 0.0, 1.0, 1.0]


def test_json_logs_include_bound_values_and_library_messages(tmp_path: Path) -> None:
    file = tmp_path / "log"
    log.setup("info", "json", file)
    log.get_logger(shard=2).info("leader_elected", term=7)
    logging.getLogger("library").warning("says %s", "this")
    ours, theirs = map(json.loads, file.read_text().splitlines())
    assert (ours["event"], ours["shard"], ours["term"], ours["level"]) == ("leader_elected", 2, 7, "info")
    assert (theirs["event"], theirs["logger"], theirs["level"]) == ("says this", "library", "warning")


def test_the_reason_for_an_exit_also_goes_to_stderr(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log.setup("info", "json", tmp_path / "log")
    log.get_logger().error("recoverable")
    log.get_logger().critical("node_cannot_start")
    assert json.loads(capsys.readouterr().err)["event"] == "node_cannot_start"
    assert len((tmp_path / "log").read_text().splitlines()) == 2


def test_a_level_change_applies_to_existing_loggers(tmp_path: Path) -> None:
    file = tmp_path / "log"
    log.setup("warning", "console", file)
    logger = log.get_logger()
    logger.info("first")
    log.set_level("debug")
    logger.debug("second")
    log.set_level("error")
    logger.warning("third")
    assert [word for word in ("first", "second", "third") if word in file.read_text()] == ["second"]
    assert "\x1b" not in file.read_text()


def test_text_from_clients_cannot_control_a_terminal_or_forge_a_line(tmp_path: Path) -> None:
    file = tmp_path / "log"
    log.setup("info", "console", file)
    log.get_logger().info("first", user="a\x1b[2J")
    logging.getLogger("library").warning("b\nforged")
    log.get_logger().error("third", exc_info=ValueError("c\x1b[2J"))
    first, second, _, traceback = file.read_text().splitlines()
    assert r"a\x1b[2J" in first
    assert r"b\nforged" in second
    assert traceback == r"ValueError: c\x1b[2J"


def test_logging_falls_back_to_stderr_while_the_log_file_cannot_be_reopened(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "logs" / "log"
    file.parent.mkdir()
    log.setup("info", "json", file)
    file.parent.rename(tmp_path / "rotated")
    log.get_logger().info("first")
    assert json.loads(capsys.readouterr().err)["event"] == "first"
    file.parent.mkdir()
    log.get_logger().info("second")
    assert json.loads(file.read_text())["event"] == "second"
    assert capsys.readouterr().err == ""
