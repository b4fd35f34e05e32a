"""The syntax of paths, their matches and their limits."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from respkv.documents.codec import DOCUMENT_BYTES_MAX, serialize, serialize_each
from respkv.documents.grammar import NESTING_MAX
from respkv.documents.paths import PATH_BYTES_MAX, compile_path
from respkv.documents.selectors import WORK_MAX, Budget
from respkv.replies.reply import RespError

DOCUMENT = {"a": {"x": 1, "b": {"x": 2}}, "n": [10, 11, 12, 13], "x": 0, "1": 3, "a:b-c": 4, "$ref": 5, "é": 6,
            "a.b c": 7, "q\"'\\": 8, "": 9}  # fmt: skip
ITEMS = {
    "limit": 2,
    "pattern": "^b",
    "items": [
        {"id": 0, "v": 1, "s": "Apple", "tags": ["x", "y"]},
        {"id": 1, "v": 2.0, "s": "banana", "tags": ["y"]},
        {"id": 2, "v": True, "s": "a.b", "tags": []},
        {"id": 3, "v": None, "s": 1},
        {"id": 4, "v": "2"},
        {"id": 5},
    ],
}


def values(path: str, document: Any) -> list[Any]:
    return compile_path(path.encode()).values(document, lambda: None)


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ("$ | .", [DOCUMENT]),
        ("""$.a.b.x | a.b.x | .a.b.x | $["a"]['b'].x | $.a.["b"].x | ["a"].b.x | $[ "a" ].b.x""", [2]),
        ("$.n[1] | n[1] | $.n[-3] | $.n.[1] | $.n[ 1 ]", [11]),
        ("$.n[-99] | $.n[ -99 ]", [10]),
        ("$.n[4] | $.n.x | $.a[0] | $.x.x | $.x.* | $.x[:] | $.missing..x | $.n['0'] | $.n[2:1]", []),
        ("$.1 | 1", [3]),
        ("$.a:b-c", [4]),
        ("$.$ref | $ref", [5]),
        ("$.é", [6]),
        ('$["a.b c"]', [7]),
        (r"""$["q\"'\\"] | $['q"\'\\']""", [8]),
        ('$[""]', [9]),
        ("$.n[*] | $.n.* | $.n[:] | $.n[-99:99] | n[*]", [10, 11, 12, 13]),
        ("$.n[1:3] | $.n[-3:-1] | $.n[1,2]", [11, 12]),
        ("$.n[::2]", [10, 12]),
        ("$.n[3,0,3,9]", [13, 10, 13]),
        ('$["x","1"]', [0, 3]),
        ('$..x | ..x | $..["x"]', [0, 1, 2]),
        ("$.a..*", [1, {"x": 2}, 2]),
        ("$..[0]", [10]),
        ("$.a[?(@.x)]", [{"x": 2}]),
    ],
)
def test_a_path_selects_its_matches_in_order(paths: str, expected: list[Any]) -> None:
    for path in paths.split(" | "):
        assert values(path, DOCUMENT) == expected, path


@pytest.mark.parametrize(
    ("condition", "ids"),
    [
        ("@.v", "01234"),
        ("!@.v", "5"),
        ("@.v == 1", "0"),
        ("@.v == 2", "1"),
        ("@.v == true", "2"),
        ("@.v == null", "3"),
        ("@.v == '2'", "4"),
        ("@.v != 1", "12345"),
        ("@.v > 1", "1"),
        ("@.v>=1", "01"),
        ("1.5e0 > @.v", "0"),
        ("@.v <= null", "3"),
        ("@.v < null", ""),
        ("@.s < 'b'", "02"),
        ("@.tags >= @.tags", ""),
        ("@.v == $.limit", "1"),
        ("@.tags == $.items[1].tags", "1"),
        ("@ == $.items[4]", "4"),
        ("@.tags[*] == 'y'", "01"),
        ("@.tags[?(@ == 'x')]", "0"),
        ("@.id == 5 || @.id > 0 && @.id < 2", "15"),
        ("(@.id == 5 || @.id > 0) && @.id < 2", "1"),
        ("!(@.id > 0 && @.v)", "05"),
        ("@.s =~ 'an'", "1"),
        ("@.s =~ '(?i)^a'", "02"),
        (r"@.s =~ '\.'", "2"),
        ("@.s =~ $.pattern", "1"),
        ("@.s =~ '('", ""),
        ("@.s =~ 1", ""),
    ],
)
def test_a_filter_selects_the_children_that_satisfy_it(condition: str, ids: str) -> None:
    for path in (f"$.items[?({condition})].id", f"$.items[?{condition}].id"):
        assert "".join(map(str, values(path, ITEMS))) == ids


def test_containers_are_equal_if_their_children_are() -> None:
    candidates = [{"b": [1.0], "a": None}, {"a": None, "b": [True]}, {"c": None, "b": [1]}, {"a": None, "b": [1, 1]}]
    found = values("$.all[?(@ == $.one)]", {"one": {"a": None, "b": [1]}, "all": candidates})
    assert serialize(found) == serialize(candidates[:1])


@pytest.mark.parametrize("path", [b"$.n[-1]", b"$..[-1]", b"$.n[3:]", b"$.*[?(@ > 12)]"])
def test_a_location_has_no_negative_index(path: bytes) -> None:
    assert compile_path(path).matches(DOCUMENT, Mock()) == [(("n", 3), 13)]


@pytest.mark.parametrize(
    ("text", "is_legacy", "steps"),
    [(b"$", False, ()), (b".", True, ()), (b"a[-1]", True, ("a", -1)), (b"$[ 0 ]", False, (0,)),
     (b"$a", True, ("$a",)), (b"$[0,1]", False, None), (b"..a", True, None)],
)  # fmt: skip
def test_the_kind_of_a_path(text: bytes, is_legacy: bool, steps: Any) -> None:
    path = compile_path(text)
    assert (path.is_legacy, path.steps, path.is_root) == (is_legacy, steps, steps == ())


@pytest.mark.parametrize(
    "path",
    [b"", b"$.", b"$..", b"$...a", b"$[", b"$[]", b"$[a]", b"$['a]", b"$.a b", b"$[1.5]", b"$[::0]", b"$[::-1]",
     b"$[?()]", b"$[?(@.a = 1)]", b"$[?(@.a + 1 > 2)]", b"$[?length(@) > 1]", b"$.a.length()", b"$.\xff", b"$.\r\n",
     b"$[99999999999999999999]"],
)  # fmt: skip
def test_an_invalid_path_is_refused(path: bytes) -> None:
    with pytest.raises(RespError, match=r"^ERR invalid path: [ -~]+\Z"):
        compile_path(path)


def test_the_length_of_a_path_is_limited() -> None:
    assert values("a" * PATH_BYTES_MAX, {}) == []
    with pytest.raises(RespError, match="it is longer than"):
        compile_path(b"a" * (PATH_BYTES_MAX + 1))


def test_the_nesting_of_a_path_is_limited() -> None:
    assert values("$" + "[?@" * NESTING_MAX + "]" * NESTING_MAX, [1]) == []
    assert values(f"$[?(@ == '{'(' * 99}')]", [1]) == []
    for depth in (NESTING_MAX + 1, 2000):
        with pytest.raises(RespError, match="it is nested more than"):
            values("$" + "[?@" * depth + "]" * depth, [1])


@pytest.mark.slow
def test_the_matches_are_limited() -> None:
    with pytest.raises(RespError, match="matches more than 1000000 values"):
        values("$" + f"[{','.join('0' * 101)}]" * 3, [[[1]]])


def test_the_work_is_limited() -> None:
    with pytest.raises(RespError, match="takes too long"):
        Budget(Mock()).spend(WORK_MAX + 1)


@pytest.mark.parametrize("path", [b"$..missing", b"$[0][*]", b"$[0][?(@ == 1)]", b"$[?(@ == $[1])]"])
def test_a_long_evaluation_can_be_suspended(path: bytes) -> None:
    compile_path(path).values([[0] * 10_000, [0] * 10_000], check := Mock())
    assert check.call_count >= 9


@pytest.mark.parametrize("path", [b"$[*].a", b"$..a", b"$[0:].a"])
def test_the_work_on_many_values_is_counted_in_chunks(path: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Budget, "spend", spend := Mock())
    assert compile_path(path).values([{"a": n} for n in range(2500)], Mock()) == list(range(2500))
    assert spend.call_count < 20
    assert sum(call.args[0] for call in spend.call_args_list) >= 7500


def test_the_matches_in_a_large_document_are_printed_in_steps_of_similar_size() -> None:
    matches: list[Any] = [{"a": n} for n in range(1000)]
    assert serialize_each(matches, DOCUMENT_BYTES_MAX, check := Mock()) == list(map(serialize, matches))
    assert check.call_count < 10
    assert serialize_each([1, large := [0] * 100_000], DOCUMENT_BYTES_MAX, check) == [b"1", serialize(large)]
    assert check.call_count > 100


def test_few_long_paths_are_cached() -> None:
    for number in range(40):
        compile_path((b"$.a%d" % number).ljust(PATH_BYTES_MAX, b"a"))
    assert compile_path.cache_info().currsize <= 16
