"""A file as the source of `respkv import` is not parsed as a URL."""

from respkv.cli.connection import NO_SOURCE_TLS, NO_TLS


def test_an_import_of_a_file_has_only_the_target_url() -> None:
    assert NO_SOURCE_TLS.urls("", "redis://127.0.0.1:1", NO_TLS) == ("", "redis://127.0.0.1:1")
