"""Opens a destination from the text that the user gave."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from respkv.admin.backup.destination import Destination, DestinationError
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import LABEL

_URL: Final = re.compile(r"([a-z][a-z0-9+.-]*)://|(s3):", re.IGNORECASE)
_REMOTE: Final = re.compile(
    r"""
    [^/]*[:@]                                       # nas:backup, user@nas/srv
    | \\ | //[^/]                                   # a Windows share
    | \w+;?// | s3[/\\]                             # a mistyped URL
    | (?: [0-9]+(?:\.[0-9]+){3} | [\w.-]+\.(?:com|net|org|io|local|lan|internal) ) (?:/|$)  # a URL without a scheme
    """,
    re.IGNORECASE | re.VERBOSE,
)
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_USAGE: Final = "give a directory or s3://BUCKET/PREFIX"


def open_destination(text: str, *, creates: bool = False) -> Destination:
    """Opens a directory or `s3://bucket/prefix`. `creates` creates a missing directory, but never a bucket.

    Raises ValueError if `text` is malformed, and `DestinationError`. No message repeats a malformed URL, which may
    contain a password.
    """
    if not text:
        raise ValueError(f"the destination is empty: {_USAGE}")
    if url := _URL.match(text):
        if (scheme := (url[1] or url[2]).lower()) != "s3":
            raise ValueError(f"{scheme}:// is not supported as a destination: {_USAGE}")
        return _open_s3(*_parse_s3(text))
    # An archive that is in such a directory stays readable, but its owner must learn that it is not remote.
    if _REMOTE.match(text) and (creates or not os.path.isfile(f"{text}/{LABEL}")):  # noqa: PTH113 - never raises
        local = "begin it with a single /" if text.startswith("/") else "put ./ before it"
        raise ValueError(
            "the destination looks like another machine or a URL: write s3://BUCKET/PREFIX, or mount the remote file "
            f"system and give that directory; if a local directory has this name, {local}"
        )
    try:
        root = Path(text).expanduser()
    except RuntimeError:
        raise ValueError(f"cannot find the home directory in {text}: give an absolute path") from None
    if creates and (root / "journal").is_dir():
        raise ValueError(f"{root} is the data directory of a node: choose another, preferably on another machine")
    return DirectoryDestination(root, creates=creates)


def _parse_s3(url: str) -> tuple[str, str]:
    """Returns the bucket, and the prefix without a trailing slash."""
    bucket, _, prefix = url[len("s3://") :].partition("/")
    if not url.lower().startswith("s3://") or not _BUCKET.fullmatch(bucket):
        raise ValueError(
            "the S3 URL has no valid bucket name: write s3://BUCKET/PREFIX, and put the server in AWS_ENDPOINT_URL and "
            "the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    prefix = prefix.removesuffix("/")
    if prefix and {"", ".", ".."} & set(prefix.split("/")):
        raise ValueError("the prefix of the S3 URL has an empty, '.' or '..' component: remove it")
    if "?" in prefix or "#" in prefix or not prefix.isprintable():
        raise ValueError("the prefix of the S3 URL contains '?', '#' or a control character: remove it")
    return bucket, prefix


def _open_s3(bucket: str, prefix: str) -> Destination:
    try:
        from respkv.admin.backup.s3 import S3Destination
    except ImportError as error:
        raise DestinationError("an S3 destination needs the package obstore: run `pip install 'respkv[s3]'`") from error
    return S3Destination(bucket, prefix)
