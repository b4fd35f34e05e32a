"""Applies changes of the cluster secret's file, and of the TLS certificates, key and CAs, to a running node.

The files are polled in a thread, so that a hung file system does not block the event loop. Unusable files change
nothing, and are tried again at every poll.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import structlog

from respkv.config import Config, ConfigError
from respkv.config.advice import secret_warnings
from respkv.config.live import Live
from respkv.config.secret_file import OPTION, read_secrets
from respkv.net import tls
from respkv.reporting.log import audit_log
from respkv.system.thread_call import ThreadCall
from respkv.system.threads import Worker

log = structlog.get_logger()

T = TypeVar("T")

POLL_S: Final = 0.5
HUNG_S: Final = 10.0
_PATH_FIELDS: Final = frozenset(("tls_cert_file", "tls_key_file", "tls_ca_cert_file", "tls_ca_cert_dir"))


class Reloader(ABC):
    """Polls the files of `option` and related options, and logs each problem once. Its thread starts on first use."""

    def __init__(self, live: Live, option: str) -> None:
        self._live = live
        self._option = option
        self._problem = ""
        self._wake = asyncio.Event()
        self._worker: Worker | None = None

    async def run(self) -> None:
        """Polls until it is cancelled."""
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._wake.wait()
                self._wake.clear()
                await self.poll()
        finally:
            self.close()

    async def poll(self) -> None:
        try:
            await self._reload()
        except ConfigError as error:
            self._report(error.option, error.reason)
        except (OSError, ValueError) as error:
            self._report(self._option, str(error))
        else:
            self._problem = ""

    def close(self) -> None:
        if self._worker is not None:
            self._worker.abandon()

    @abstractmethod
    async def _reload(self) -> None:
        """Applies the files if they have changed. Raises ConfigError, OSError or ValueError."""

    @abstractmethod
    def _log_problem(self, option: str, reason: str) -> None: ...

    def _report(self, option: str, reason: str) -> None:
        if reason != self._problem:
            self._log_problem(option, reason)
        self._problem = reason

    async def _in_thread(self, read: Callable[[], T]) -> T:
        loop, call = asyncio.get_running_loop(), ThreadCall(read)
        self._worker = self._worker or Worker(loop, "reload")
        warning = loop.call_later(HUNG_S, self._report, self._option, "the file system does not respond")
        try:
            await self._worker.run(call.run)
        finally:
            warning.cancel()
        return call.result()


class SecretReloader(Reloader):
    """Keeps the cluster secret and the alternate secret in the live configuration equal to those in their file."""

    def __init__(self, live: Live) -> None:
        super().__init__(live, OPTION)

    async def _reload(self) -> None:
        file = self._live.config.cluster.secret_file
        if file is None or (secrets := await self._in_thread(lambda: _read_unless_pipe(file))) is None:
            return
        config, (secret, alternate) = self._live.config, secrets
        cluster = dataclasses.replace(config.cluster, secret=secret, alternate_secret=alternate)
        if cluster != config.cluster:
            self._live.adapt(dataclasses.replace(config, cluster=cluster))
            audit_log.info("cluster_secret_reloaded", has_alternate=bool(alternate))
            for option, reason in secret_warnings(self._live.config).items():
                log.warning("unsafe_configuration", option=option, reason=reason)

    def _log_problem(self, option: str, reason: str) -> None:
        log.warning("cluster_secret_not_reloaded", option=option, reason=reason)


def _read_unless_pipe(file: Path) -> tuple[str, str] | None:
    return None if file.is_fifo() else read_secrets(file)  # a pipe can be read only once


class CertificateReloader(Reloader):
    """Passes new TLS contexts to `use` when the files or the TLS options change.

    Files are loaded once two consecutive polls find them the same, because a renewal may write them one at a time.

    Attributes:
        contexts: those in use. The constructor loads the first ones, or raises ConfigError.
    """

    def __init__(self, live: Live, use: Callable[[tls.Contexts], None]) -> None:
        super().__init__(live, "tls-cert-file")
        self.contexts = tls.load(live.config)
        self._warn_if_invalid()
        self._staged: tls.Contexts | None = None  # loaded for a CONFIG SET, which another guard may still reject
        self._use = use
        self._last_stamp = self.contexts.stamp
        self._is_forced = False
        live.guard(self._check_config)
        live.watch(self._on_config_change)

    def has_failed(self) -> bool:
        """Returns whether the current files were rejected. A missing file may have been deleted on purpose."""
        return bool(self._problem) and errno.ENOENT not in self._last_stamp

    def force(self) -> None:
        """Reloads the files now, even if they are unchanged or clients or peers would reject the certificate."""
        self._is_forced = True
        self._wake.set()

    def _check_config(self, config: Config) -> None:
        """Loads the files on the event loop, because CONFIG SET must reply whether they are usable.

        As in Redis, setting a path to its current value reloads them, which renewal hooks rely on.
        """
        self._staged = None
        if tls.options_of(config) != self.contexts.options:
            self._staged = tls.load(config)
        elif self._live.last_set & _PATH_FIELDS:
            self._staged = tls.reload(config)

    def _on_config_change(self, config: Config) -> None:
        staged, self._staged = self._staged, None
        if staged is not None and staged.options == tls.options_of(config):
            self._install(staged)

    async def _reload(self) -> None:
        config, old = self._live.config, self.contexts
        is_forced, self._is_forced = self._is_forced, False
        if not tls.is_used(config):
            return
        previous, self._last_stamp = self._last_stamp, await self._in_thread(lambda: tls.stamp(config))
        if is_forced:
            self._problem = ""  # every SIGHUP logs its result
        elif self._last_stamp == old.stamp or self._last_stamp != previous:
            return
        new = await self._in_thread(lambda: tls.reload(config))
        if not is_forced:
            await self._in_thread(lambda: _check_replacement(new, old))
        if self.contexts is old:  # otherwise CONFIG SET has installed newer ones
            self._install(new)

    def _install(self, contexts: tls.Contexts) -> None:
        self.contexts, self._problem = contexts, ""
        self._use(contexts)
        if tls.is_used(self._live.config):
            audit_log.info("certificates_renewed")
            self._warn_if_invalid()

    def _warn_if_invalid(self) -> None:
        if problem := tls.validity_problem(self.contexts):
            log.warning("certificate_not_valid", reason=problem)

    def _log_problem(self, option: str, reason: str) -> None:
        log.warning("certificates_not_renewed", option=option, reason=reason)


def _check_replacement(new: tls.Contexts, old: tls.Contexts) -> None:
    """Raises ConfigError if `new` fails a check that `old` passes. If both fail it, `new` is no worse."""
    for problem, old_problem in (
        (tls.validity_problem(new), tls.validity_problem(old)),
        (tls.peer_problem(new.peers), tls.peer_problem(old.peers)),
    ):
        if problem and not old_problem:
            raise ConfigError("tls-cert-file", f"{problem}; to use it nevertheless, send SIGHUP")
