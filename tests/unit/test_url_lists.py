"""Tests how the tools split a URL list, and find the database in a URL."""

from __future__ import annotations

import pytest

from respkv.cli.credentials import masked
from respkv.cli.transfer import is_address
from respkv.cli.urls import split_database, split_list


@pytest.mark.parametrize(
    "url",
    ["host", "[::1]:1", "redis://:a,b@host", "redis://u,v:a@b,c@host/2", ":a,b@host:1", "rediss://h?ssl_password=a,b"],
)
def test_a_comma_in_a_login_or_query_separates_nothing(url):
    assert split_list(url) == [url]


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("redis://[::1]:1,[::2]:2/3", "redis://[::1]:1/3 redis://[::2]:2/3"),
        ("a:1, [::1]:2", "redis://a:1 redis://[::1]:2"),
        ("rediss://u:p,q@a,b/2?sni=c", "rediss://u:p,q@a/2?sni=c rediss://u:p,q@b/2?sni=c"),
        ("redis://:p,q@a/1,valkey://:r@b/1", "redis://:p,q@a/1 valkey://:r@b/1"),
        ("u:p,q@a:1, u:p,q@b:2,c:3", "redis://u:p,q@a:1 redis://u:p,q@b:2 redis://u:p,q@c:3"),
        ("rediss://a?sni=x,rediss://b", "rediss://a?sni=x rediss://b"),
    ],
)
def test_the_hosts_of_one_url_share_its_other_parts(text, urls):
    assert split_list(text) == urls.split()


@pytest.mark.parametrize("text", ["rediss://a,redis://b", "a,rediss://b", "a/1,b/2", "redis://a/1,redis://b"])
def test_the_nodes_must_agree_on_tls_and_the_database(text):
    with pytest.raises(ValueError, match=r"TLS|databases"):
        split_list(text)


@pytest.mark.parametrize(
    ("url", "rest", "database"),
    [
        ("a:1/2", "a:1", 2),
        ("redis://a/0", "redis://a", None),
        ("rediss://a?sni=b&db=3", "rediss://a?sni=b", 3),
        ("a/0?db=2", "a", 2),
        ("a?db=", "a?db=", None),
    ],
)
def test_the_database_is_in_the_path_or_the_query(url, rest, database):
    assert split_database(url) == (rest, database)


@pytest.mark.parametrize("url", ["a/1?db=2", "a?db=x"])
def test_an_unclear_database_is_rejected(url):
    with pytest.raises(ValueError, match="one database"):
        split_database(url)


@pytest.mark.parametrize("split", [split_list, split_database])
@pytest.mark.parametrize("login", [":hush/1@", ":hush?@", ":hush#@", ":[hush@", ":hush\u2100@", ":hush"])
def test_a_malformed_login_is_rejected_without_showing_it(split, login):
    with pytest.raises(ValueError, match="percent-encode") as caught:
        split(f"redis://{login}a,b")
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize("text", ["a,", ",a", "redis://a,/2"])
def test_an_empty_host_is_rejected(text):
    with pytest.raises(ValueError, match="must look like"):
        split_list(text)


@pytest.mark.parametrize("first", ["redis://u@a", "u@a", "u@a:1", "a"])
def test_every_password_of_a_list_is_masked(first):
    assert "secret" not in masked(["--url", f"{first},redis://:secret@b,redis://:secret@c"])[1]


@pytest.mark.parametrize(
    "text",
    [
        "rediss://u@a?ssl_password=secret,rediss://u@b?ssl_password=secret",
        "rediss://u@a:1?ssl_password=secret,rediss://u@b:1?ssl_password=secret",
        "u@a:1?ssl_password=é@secret",
        "rediss://u:secret@a:1?ssl_password=secret",
    ],
)
def test_passwords_in_the_login_and_in_the_query_are_all_masked(text):
    shown = masked(["--url", text])[1]
    assert ("secret" in shown, len(shown.encode())) == (False, len(text.encode()))


@pytest.mark.parametrize("source", ["a:1/2", "a:1,b:2/2", "a:1,redis://:p@b"])
def test_an_import_recognizes_a_source_without_a_scheme(source):
    assert is_address(source)
