"""Selects the environment variables that set options.

Kubernetes and Docker also set variables with the prefix `RESPKV_`: for a service named `respkv` they set
`RESPKV_PORT=tcp://10.0.0.1:6379`, `RESPKV_SERVICE_HOST` and others. These are ignored. Empty variables are ignored too,
because a compose file turns an unset variable into an empty one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Final

from respkv.config.tree import ENVIRONMENT_PREFIX
from respkv.config.typed import did_you_mean, password_option

CONFIG_VARIABLE: Final = ENVIRONMENT_PREFIX + "CONFIG"  # names the file; read by the command line
_ADDRESS: Final = re.compile(r"(tcp|udp|sctp)://\S+")
_LINK: Final = re.compile(r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)|[^_]+_ENV_\w+")
# Container images of Redis and Valkey take a password from these.
_FOREIGN_PASSWORD: Final = re.compile(
    r"((REDIS|VALKEY)_)?REQUIREPASS(_FILE)?|(REDIS|VALKEY)_(PASS(WORD)?(_FILE)?|ACLFILE)"
)
_FOREIGN_FLAGS: Final = re.compile(r"(REDIS|VALKEY)_(ARGS|EXTRA_FLAGS)")
_FOREIGN_LOGIN: Final = re.compile(r"requirepass|--(aclfile|user)\b")
_USERS: Final = re.compile(r"(ACL|USER)S?_?(FILE|PATH)?", re.IGNORECASE)


def variables(environ: Mapping[str, str], known: Collection[str]) -> tuple[dict[str, str], list[str]]:
    """Returns the `RESPKV_` variables whose names are in `known`, with their values, and a list of the other names.

    An unknown name is followed by a suggestion if a known one is similar.
    """
    found, unknown = {}, []
    names = [name.removeprefix(ENVIRONMENT_PREFIX) for name in known]
    for name, value in _with_prefix(environ).items():
        if name in known:
            found[name] = value
        else:
            hint = did_you_mean(name[len(ENVIRONMENT_PREFIX) :], names, ENVIRONMENT_PREFIX)
            unknown.append(f"{name} ({hint[2:]})" if hint else name)
    return found, unknown


def unread_passwords(environ: Mapping[str, str], known: Collection[str]) -> tuple[str, ...]:
    """Returns the variables that were probably meant to make clients log in, but that are not in `known`.

    They are misnamed `RESPKV_` variables, and those of other servers' images, such as `REDIS_PASSWORD`.
    """
    unknown = {name: name[len(ENVIRONMENT_PREFIX) :] for name in _with_prefix(environ) if name not in known}
    misnamed = [name for name, rest in unknown.items() if password_option(rest) or _USERS.fullmatch(rest)]
    return (*misnamed, *(name for name, value in environ.items() if is_foreign_password(name, value)))


def is_foreign_password(name: str, value: str) -> bool:
    """Whether a variable would make the clients of another server log in."""
    return bool(
        _FOREIGN_LOGIN.search(value) if _FOREIGN_FLAGS.fullmatch(name) else value and _FOREIGN_PASSWORD.fullmatch(name)
    )


def _with_prefix(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that are meant as options."""
    ours = (name for name in environ if name.upper().startswith(ENVIRONMENT_PREFIX) and name != CONFIG_VARIABLE)
    return {name: environ[name] for name in ours if environ[name] and not _describes_a_service(name, environ[name])}


def _describes_a_service(name: str, value: str) -> bool:
    is_address = name.endswith("_PORT") and _ADDRESS.fullmatch(value)
    is_name = name.endswith("_NAME") and value.startswith("/")
    return bool(is_address or is_name or _LINK.fullmatch(name))
