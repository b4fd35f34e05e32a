"""Recognizes cluster secrets that others can guess, such as that of the example files in `conf/cluster`.

A node answers anyone who connects to its peer port with an HMAC of known data, against which guesses can be tested. A
guessable secret therefore founds no cluster and adds no node. An existing cluster runs with it, so that it can be
rotated.
"""

from __future__ import annotations

import re
from typing import Final

from respkv.config.tree import Cluster, Config

EXAMPLE_SECRET: Final = "change me: openssl rand -hex 32"  # noqa: S105 - it is public
SECRET_LENGTH_MIN: Final = 32  # 128 bits as hexadecimal digits
GUESSABLE: Final = f"is shorter than {SECRET_LENGTH_MIN} characters, an example, a comment or an unexpanded variable"
NEW_SECRET_NEEDED: Final = (
    f"a secret that {GUESSABLE} can be guessed, and cannot found a cluster. Set the same new secret on every node, for"
    " example from `openssl rand -hex 32`"
)
FOUNDING_REFUSED: Final = (
    f"cluster.secret: {NEW_SECRET_NEEDED}. If this node replaces a member of an existing cluster, start it while the"
    " other nodes are running."
)
# `${NAME}`, `$(NAME)`, `{{ name }}` or a word `$NAME`, as shells, Compose, Kubernetes and templates write them.
PLACEHOLDER: Final = re.compile(
    r"\$\{[A-Za-z_][\w.]*([:?-][^}]*)?\}|\$\([A-Za-z_][\w ./-]*\)|\{\{-? *[\w.]+[^{}]*\}\}"
    r"|(?<![^\s>])\$[A-Z_]{3}[A-Z0-9_]*(?!\S)"
)
_COMMENT: Final = re.compile(r"#|(//|;|--)\s")


def is_example_secret(secret: str) -> bool:
    """Whether `secret` is the published placeholder, with which anybody can pose as a node of the cluster."""
    return secret == EXAMPLE_SECRET


def weakness(secret: str) -> str:
    """Returns why a cluster secret is guessable: `comment`, `placeholder` or `short`. Returns "" if it is not."""
    if _COMMENT.match(secret):
        return "comment"
    if PLACEHOLDER.search(secret):
        return "placeholder"
    return "short" if 0 < len(secret) < SECRET_LENGTH_MIN else ""  # the example is short too


def has_guessable_secret(cluster: Cluster) -> bool:
    """Whether the secret or the alternate secret is guessable. Either one admits a peer."""
    return bool(weakness(cluster.secret) or weakness(cluster.alternate_secret))


def may_bootstrap(config: Config) -> bool:
    """Whether an empty node with `config` may found a cluster."""
    return len(config.cluster.nodes) == 1 or not has_guessable_secret(config.cluster)
