"""Text from users is printed literally: no terminal escapes, markup or emoji codes take effect."""

from __future__ import annotations

import pytest

from respkv import Server
from respkv.admin import overview
from respkv.admin.overview import NodeStatus
from respkv.cli import main, status
from respkv.text.printable import printable, printable_word
from respkv.text.quoting import split_words

TEXT = "a\x1b[2J:100:[/b][red]\x9b\r\u202e"
SHOWN = r"a\x1b[2J:100:[/b][red]\x9b\r\u202e"


def test_only_control_characters_and_invalid_bytes_are_escaped() -> None:
    assert printable(TEXT) == printable(TEXT.encode()) == SHOWN
    assert printable("größe 日本 \\".encode() + b"\xff\n") == r"größe 日本 \\xff\n"


@pytest.mark.parametrize(("command", "count"), [("status", 4), ("top --once --every 0", 6)])
def test_tables_show_text_literally(
    command: str, count: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    slow = [[0, 0, 1, [b"GET", TEXT.encode()], b"client", b""]]
    nodes = [NodeStatus("a:1", TEXT, shards={0: {"role": "leader"}}, slow=slow), NodeStatus("b:1", "n2", TEXT)]
    nodes.append(NodeStatus("c:1", "n3", info={"not_ready_reason": TEXT}))
    for module in (status, overview):
        monkeypatch.setattr(module, "gather", lambda *_: nodes)
    main(command.split())
    assert capsys.readouterr().out.count(SHOWN) == count


@pytest.mark.slow
def test_compare_shows_keys_literally(capsys: pytest.CaptureFixture[str]) -> None:
    with Server() as old, Server() as new, old.client() as client:
        client.set(TEXT, 1)
        assert main(["compare", old.url, "--url", new.url]) == 1
        assert f"{SHOWN} (database 0)" in capsys.readouterr().out


def test_errors_show_text_literally(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", "a\x1b[2J"]) == 2
    assert r"a\x1b[2J" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("word", "shown"),
    [
        (b"cart:7", "cart:7"),
        ("café".encode(), "café"),
        (b"", '""'),
        (b"a  b", '"a  b"'),
        (b'"a"', r'"\"a\""'),
        (b"`a`", '"`a`"'),
        (rb"\xff", r'"\\xff"'),
        (b"\xff\n", r'"\xff\n"'),
        ("é\u00a0\u200b".encode(), r'"é\xc2\xa0\xe2\x80\x8b"'),
    ],
)
def test_a_word_is_quoted_if_it_could_be_taken_for_another(word: bytes, shown: str) -> None:
    assert printable_word(word) == shown
    assert split_words(shown.encode()) == [word]
