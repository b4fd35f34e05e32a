"""Fetches a page of an S3 listing without obstore, which rejects the page for one key such as `a//b` or `a/../b`."""

from __future__ import annotations

import os
import ssl
from http.client import HTTPException
from typing import Final
from urllib.error import HTTPError
from urllib.parse import quote, unquote_plus, urlencode, urlsplit
from urllib.request import urlopen
from xml.etree import ElementTree

from respkv.admin.backup.s3_failures import answered, unanswered

_ERROR_BYTES_MAX: Final = 1 << 16


def page_query(prefix: str, token: str) -> str:
    """Returns the query of a ListObjectsV2 request. `token` is empty for the first page."""
    query = {"list-type": "2", "encoding-type": "url", "prefix": prefix, "continuation-token": token}
    return urlencode({name: value for name, value in query.items() if value}, quote_via=quote)


def fetch_page(signed_url: str, timeout_s: float) -> tuple[dict[str, int], str]:
    """Returns the sizes by key, and the token of the next page, which is empty after the last. Raises `Failure`."""
    server = "://".join(urlsplit(signed_url)[:2])
    context = ssl.create_default_context()
    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        context.load_verify_locations(bundle)
    try:
        try:
            with urlopen(signed_url, timeout=timeout_s, context=context) as response:  # noqa: S310 - HTTP or HTTPS
                page = ElementTree.fromstring(response.read())  # noqa: S314 - the store is trusted with all data
        except HTTPError as error:
            with error:
                raise answered(server, error.code, error.read(_ERROR_BYTES_MAX).decode(errors="replace")) from None
    except (OSError, HTTPException, ElementTree.ParseError) as error:
        raise unanswered(server, str(error)) from None
    decode = unquote_plus if page.findtext("{*}EncodingType") == "url" else str
    entries = page.iterfind("{*}Contents")
    sizes = {decode(entry.findtext("{*}Key", "")): int(entry.findtext("{*}Size", "")) for entry in entries}
    return sizes, page.findtext("{*}NextContinuationToken", "")
