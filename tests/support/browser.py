"""Drives a headless Chromium through the DevTools protocol, which it speaks on a pair of pipes."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.cluster import STOP_S, wait_until

PROXY_HOST = "proxy.test"  # leads to loopback, but is no secure context; no other name resolves
_FLAGS = (
    "--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--no-first-run", "--disable-quic", "--no-proxy-server", "--remote-debugging-pipe",
    f"--host-resolver-rules=MAP {PROXY_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip


class Browser:
    """One tab. `login_boxes` has the ids of the requests for which the browser has opened its own login box."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._ids = itertools.count(1)
        self._unread = b""
        self._session: dict[str, str] = {}
        self.login_boxes: list[str] = []
        tab = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", flatten=True, **tab)
        self.call("Fetch.enable", handleAuthRequests=True)

    def call(self, method: str, **params: Any) -> Any:
        """Returns the result of a DevTools method, and handles the events that arrive before it."""
        id_ = self._send(method, **params)
        while (message := self._receive()).get("id") != id_:
            if message.get("method") == "Fetch.requestPaused":
                self._send("Fetch.continueRequest", requestId=message["params"]["requestId"])
            elif message.get("method") == "Fetch.authRequired":
                self.login_boxes.append(message["params"]["requestId"])
        assert "error" not in message, message
        return message["result"]

    def _send(self, method: str, **params: Any) -> int:
        message = {"id": (id_ := next(self._ids)), "method": method, "params": params} | self._session
        self._process.stdin.write(json.dumps(message).encode() + b"\0")
        self._process.stdin.flush()
        return id_

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._unread:
            data = self._process.stdout.read1()
            assert data, "Chromium has ended"
            self._unread += data
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def open(self, url: str, width: int = 1200, height: int = 1600) -> None:
        self.login_boxes.clear()
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call("Page.navigate", url=url)

    def evaluate(self, expression: str) -> Any:
        """Returns the value of a JavaScript expression, or that of its promise."""
        found = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def text(self, selector: str) -> str:
        """Returns the text of an element, with single spaces; empty if it is missing or hidden."""
        found = f"document.querySelector({selector!r})"
        return " ".join(self.evaluate(f"{found}?.checkVisibility() ? {found}.innerText : ''").split())

    def wait_for(self, selector: str, part: str) -> str:
        """Waits until the text of an element contains `part`, and returns it."""
        return wait_until(lambda: part in (text := self.text(selector)) and text, f"{selector} shows {part!r}")

    def type(self, selector: str, text: str) -> None:
        """Replaces the text of an input field."""
        self.evaluate(f"document.querySelector({selector!r}).focus(); document.activeElement.select()")
        self.call("Input.insertText", text=text)

    def press_enter(self) -> None:
        self.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13)


@contextmanager
def running_browser(profile: Path) -> Iterator[Browser]:
    flags = [*_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", *flags]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Browser(process)
        finally:
            process.terminate()
            process.wait(STOP_S)
