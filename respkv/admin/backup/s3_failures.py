"""Describes a failed S3 request, and decides whether it is worth repeating. obstore gives the details only as text."""

from __future__ import annotations

import html
import os
import re
from http.client import responses
from typing import Final

SET_KEYS: Final = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"

_EXPLANATION_CHARS_MAX: Final = 500
_SECRET_VARIABLES: Final = ("AWS_SESSION_TOKEN", "AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID")
_TOKEN: Final = re.compile(r"\?\S+|[A-Za-z0-9+/=%]{100,}")  # a query string, or the session token of a role
_TRANSIENT_STATUSES: Final = {408, 409, 429, 499, *range(500, 600)} - {501, 505}
_TRANSIENT_CODES: Final = (
    "BadDigest",
    "IDPCommunicationError",
    "IncompleteBody",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "XAmzContentSHA256Mismatch",
)
_REMEDIES: Final = {
    "AccessDenied": "check that the bucket exists and that the credentials may list, get, put and delete its objects",
    "AuthorizationHeaderMalformed": "check AWS_REGION",
    "ExpiredToken": "renew AWS_SESSION_TOKEN and its keys",
    "InvalidAccessKeyId": "check AWS_ACCESS_KEY_ID",
    "NoSuchBucket": "create the bucket, or correct its name",
    "NotImplemented": "the store must support conditional writes (If-None-Match)",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "SignatureDoesNotMatch": "check AWS_SECRET_ACCESS_KEY",
}


class Failure(Exception):
    """A failed request. The message is one line without credentials.

    `status` is that of HTTP, or 0 without a response. `code` is the store's error code, if it sent one.
    """

    def __init__(self, reason: str, *, is_transient: bool, status: int = 0, code: str = "") -> None:
        super().__init__(reason)
        self.is_transient = is_transient
        self.status = status
        self.code = code


def answered(server: str, status: int, body: str) -> Failure:
    """Describes an error response. Only its code and message are used, because other fields repeat the request."""
    code = _find(r"<Code>([\w.]+)</Code>", body)
    details = ": ".join(filter(None, (code, _cleaned(html.unescape(_find(r"<Message>([^<]*)</Message>", body))))))
    reason = f"{server} answered {status} {responses.get(status, '')}".rstrip() + (f" ({details})" if details else "")
    if code in _REMEDIES:
        reason += f": {_REMEDIES[code]}"
    return Failure(
        reason, is_transient=status in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES, status=status, code=code
    )


def unanswered(server: str, cause: str) -> Failure:
    return Failure(f"no answer from {server} ({_cleaned(cause)})", is_transient=True)


def failure_of(error: Exception) -> Failure:
    """Describes an error of obstore."""
    if isinstance(error, Failure):
        return error
    text = str(error)
    server = _find(r"Error performing \w+ (https?://[^/?\s]+)", text) or "the store"
    if re.search(r"Error performing \w+ https?://[^/\s]+/latest/(api/token|meta-data/)", text):
        return Failure(f"no credentials from the EC2 metadata service: {SET_KEYS}", is_transient=True)
    if status := _find(r"status code: (\d+)", text):
        return answered(server, int(status), text)
    if "BareRedirect" in text:
        return Failure("the bucket is in another region: check AWS_REGION", is_transient=False)
    if "HTTP error" not in text:
        return Failure(_cleaned(text.partition("\n")[0]), is_transient=False)
    if "InvalidCertificate" in text:
        problem = _find(r"InvalidCertificate\(\s*(\w+)", text)
        return Failure(f"the certificate of {server} is invalid ({problem}): check AWS_CA_BUNDLE", is_transient=False)
    cause = _find(r'message: "([^"]+)"', text) or _find(r"(InvalidMessage|dns error)", text) or "connection lost"
    return unanswered(server, "timed out" if is_timeout(error) else cause)


def is_timeout(error: Exception) -> bool:
    return "TimedOut" in str(error)


def _find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""


def _cleaned(text: str) -> str:
    """Returns text of the store or of a library as one line of limited length, without credentials."""
    for name in _SECRET_VARIABLES:
        if secret := os.environ.get(name):
            text = text.replace(secret, "***")
    line = "".join(character if character.isprintable() else " " for character in _TOKEN.sub("***", text))
    return " ".join(line.split())[:_EXPLANATION_CHARS_MAX]
