"""Which function libraries exist after each FUNCTION command, and what a script may call."""

from __future__ import annotations

import pytest


def library(name, *functions, header=None):
    """Returns code whose functions return the library's name."""
    lines = (f"redis.register_function('{each}', function() return '{name}' end)" for each in functions)
    return "\n".join((f"#!lua name={name}" if header is None else header, *lines))


def owners(wire, functions):
    """Returns the library that answers each one-letter function, or `-` if none does."""
    replies = wire.pipeline(*(f"FCALL {each} 0" for each in functions))
    return "".join("-" if isinstance(reply, Exception) else reply.decode() for reply in replies)


def test_a_library_with_an_invalid_first_line_is_refused(wire):
    refusals = {
        "": "Missing library metadata",
        "#!lua": "Library name was not given",
        "#!lua name=a name=b": "Invalid metadata value, name argument was given multiple times",
        "#!lua name=a other=b": "Invalid metadata value given: other=b",
        "#!js name=a": "Engine 'js' not found",
        "#!lua name=a-b": "Library names can only contain letters",
    }
    for header, error in refusals.items():
        assert str(wire(["FUNCTION", "LOAD", library("a", "f", header=header)])).startswith(f"ERR {error}")
    assert wire("FUNCTION LIST") == []


def test_a_function_belongs_to_one_library(wire):
    def load(*words):
        return str(wire(["FUNCTION", "LOAD", *words]))

    load(library("a", "f", "g"))
    assert load(library("a", "h")) == "ERR Library 'a' already exists"
    assert load(library("b", "h", "g")) == "ERR Function g already exists"
    assert owners(wire, "fgh") == "aa-"
    load("REPLACE", library("a", "f"))
    load(library("b", "h", "g"))
    assert owners(wire, "fghF") == "abba"
    assert [wire("FUNCTION DELETE a"), str(wire("FUNCTION DELETE a"))] == [b"OK", "ERR Library not found"]
    assert owners(wire, "fgh") == "-bb"
    wire("FUNCTION FLUSH")
    assert owners(wire, "fgh") == "---"


@pytest.mark.parametrize(
    ("policy", "reply", "expected"),
    [("APPEND", "ERR Library a already exists", "--ac"), ("REPLACE", "b'OK'", "ab-c"), ("FLUSH", "b'OK'", "ab--")],
)
def test_the_policy_of_a_restore_decides_which_libraries_stay(sim, wire, policy, reply, expected):
    wire.pipeline(["FUNCTION", "LOAD", library("a", "f")], ["FUNCTION", "LOAD", library("b", "g")])
    payload = wire("FUNCTION DUMP")
    wire.pipeline("FUNCTION FLUSH", ["FUNCTION", "LOAD", library("a", "h")], ["FUNCTION", "LOAD", library("c", "i")])
    assert str(wire(["FUNCTION", "RESTORE", payload[:-1], policy])).startswith("ERR DUMP payload version or checksum")
    assert (str(wire(["FUNCTION", "RESTORE", payload, policy])), owners(wire, "fghi")) == (reply, expected)
    sim.restart("a")
    sim.wait_ready()
    assert owners(sim.connect("a"), "fghi") == expected


def test_a_script_runs_only_as_its_first_line_and_its_command_allow(wire):
    write, refused = "return redis.call('SET', 'k', 'v')", "Write commands are not allowed from read-only scripts"
    errors = {
        ("EVAL", f"#!js\n{write}"): "Unexpected engine in script shebang: #!js",
        ("EVAL", f"#!lua other=1\n{write}"): "Unknown lua shebang option: other=1",
        ("EVAL", f"#!lua flags=other\n{write}"): "Unexpected flag in script shebang: other",
        ("EVAL", f"#!lua flags=allow-oom,no-writes\n{write}"): refused,
        ("EVAL_RO", f"#!lua\n{write}"): "Can not execute a script with write flag using *_ro command",
        ("EVAL_RO", write): refused,
        ("EVAL_RO", "return redis.call('PUBLISH', 'channel', 'm')"): refused,
        ("EVAL", "return redis.call('EVAL', 'return 1', 0)"): "This Redis command is not allowed from script",
        ("EVAL", "return redis.call('NOTHING')"): "Unknown Redis command called from script",
        ("EVAL", "return redis.call('GET')"): "Wrong number of args calling Redis command from script",
        (
            "EVAL",
            "return redis.call('XREAD', 'BLOCK', 1, 'STREAMS', 'k', 0)",
        ): "xread command is not allowed with BLOCK",
    }
    for command, error in errors.items():
        assert str(wire([*command, 0])).startswith(f"ERR {error}"), command
    assert wire(["EVAL", "return redis.call('XREAD', 'STREAMS', 'block', 0)", 0]) is None
    assert wire("EXISTS k") == 0


def test_a_monitor_sees_a_call_of_a_script_as_it_was_written(sim, wire):
    monitor = sim.connect("a")
    monitor("MONITOR")
    wire(["EVAL", "return redis.call('sEt', 'k', 'v')", 0])
    assert any(line.endswith(b'lua] "sEt" "k" "v"') for line in monitor.replies(2))


def test_a_pause_of_writes_lets_only_the_scripts_run_that_declare_no_writes(sim, wire):
    reading, undeclared = "#!lua flags=no-writes\nreturn 1", "return 2"
    shas = [wire(["SCRIPT", "LOAD", script]) for script in (reading, undeclared)]
    wire("CLIENT PAUSE 1000 WRITE")
    calls = [("EVAL", reading), ("EVALSHA", shas[0]), ("EVAL", undeclared), ("EVALSHA", shas[1])]
    clients = [sim.send("a", [*call, 0]) for call in calls]
    sim.run(0.05)
    assert [client.has_reply for client in clients] == [True, True, False, False]
    assert [client.reply() for client in clients] == [1, 1, 2, 2]
