"""Applies changes of `cluster.secret-file` to a running node.

That file holds the secret with which nodes authenticate each other, and optionally an alternate one for rotation.
"""

from __future__ import annotations

import dataclasses

import structlog

from respkv.config.advice import secret_warnings
from respkv.config.live import Live
from respkv.config.secret_file import read_secrets

log = structlog.get_logger()


class SecretReloader:
    """Keeps the secrets in the live configuration equal to those in the file. An unusable file changes nothing."""

    def __init__(self, live: Live) -> None:
        self._live = live
        self._problem = ""

    def poll(self) -> None:
        """Reads the file again, unless it is a pipe, which can be read only once."""
        config = self._live.config
        file = config.cluster.secret_file
        try:
            if file is None or file.is_fifo():
                return
            secret, alternate = read_secrets(file)
        except (OSError, ValueError) as error:
            if str(error) != self._problem:
                log.warning("cluster_secret_not_reloaded", reason=str(error))
            self._problem = str(error)
            return
        self._problem = ""
        cluster = dataclasses.replace(config.cluster, secret=secret, alternate_secret=alternate)
        if cluster != config.cluster:
            self._live.adapt(dataclasses.replace(config, cluster=cluster))
            log.info("cluster_secret_reloaded", has_alternate=bool(alternate))
            for option, reason in secret_warnings(self._live.config).items():
                log.warning("unsafe_configuration", option=option, reason=reason)
