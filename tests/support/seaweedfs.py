"""A real S3 server on loopback: SeaweedFS, which `.ci/seaweedfs` installs. A test that needs it is skipped without it.

with SeaweedFS(tmp_path / "s3") as server:
    subprocess.run(["respkv", "backup", "list", server.url("archive")], env=os.environ | server.variables)
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from pathlib import Path

import pytest

from tests.support.cluster import PEER_PORT_OFFSET, REPLY_S, ROOT, free_ports, wait_until

BUCKET = "backups"
ACCESS_KEY = "respkv-test-key"
SECRET_KEY = "respkv-test-secret"


def client_variables(port: int) -> dict[str, str]:
    """Returns the environment of a client. It has static keys, so that no client looks for other credentials."""
    return {
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{port}",  # it overrides the other, so none may be inherited
        "AWS_EC2_METADATA_DISABLED": "true",
    }


class SeaweedFS:
    """One server process with the bucket `BUCKET`. Its data and its log, `weed.log`, are in `directory`.

    `variables` is the environment of a client.
    """

    def __init__(self, directory: Path):
        self._program = shutil.which("weed", path=f"{ROOT / '.seaweedfs/bin'}{os.pathsep}{os.environ['PATH']}")
        if not self._program:
            pytest.skip("needs SeaweedFS: run .ci/seaweedfs")
        self._directory = directory
        first = free_ports(4)
        self._ports = dict(zip(("master", "volume", "filer", "s3"), range(first, first + 4), strict=True))
        self._process = None
        self.port = self._ports["s3"]
        self.variables = client_variables(self.port)

    def __enter__(self):
        self._directory.mkdir(parents=True, exist_ok=True)
        # Without the action Admin, a write to a missing bucket fails as on AWS instead of creating the bucket.
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": credentials, "actions": ["Read", "Write", "List"]}
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        self._sockets = tempfile.TemporaryDirectory()  # `directory` may be too long for the path of a Unix socket
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_error):
        self.stop()
        self._sockets.cleanup()

    def url(self, prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}"

    def start(self) -> None:
        """Starts the server, with the ports and data that it had before, and waits until it stores objects."""
        flags = ["-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none"]
        flags += ["-master.volumeSizeLimitMB=1024", "-volume.max=64", "-volume.minFreeSpace=0", "-filer"]
        flags += ["-s3", "-s3.config=s3.json", "-s3.iam=false", "-s3.port.iceberg=0"]
        for part, port in self._ports.items():
            flags += [f"-{part}.port={port}", f"-{part}.port.grpc={port + PEER_PORT_OFFSET}"]
        flags += [f"-{part}.localSocket={self._sockets.name}/{part}" for part in ("filer", "s3")]
        with (self._directory / "weed.log").open("ab") as log:
            self._process = subprocess.Popen(
                [self._program, "-logtostderr", "server", *flags],
                cwd=self._directory,
                env={"HOME": str(self._directory)},  # it would adopt the developer's AWS keys and configuration
                stdout=log,
                stderr=log,
            )
        wait_until(self._is_ready, "SeaweedFS is ready")

    def stop(self) -> None:
        """Kills the server. Connections are refused until `start`."""
        if self._process and self._process.returncode is None:
            self._process.kill()
            self._process.wait()
            for part, port in self._ports.items():  # no flag moves these sockets
                Path(f"/tmp/seaweedfs-{part}-grpc-{port + PEER_PORT_OFFSET}.sock").unlink(missing_ok=True)

    def pause(self) -> None:
        """Suspends the server. It accepts connections, but answers none until `resume`."""
        self._process.send_signal(signal.SIGSTOP)
        os.waitpid(self._process.pid, os.WUNTRACED)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, (self._directory / "weed.log").read_text()[-2000:]
        self._request("s3", "GET", "/status")
        # The master creates no volume in its first 15 s, and a client's write would wait that long.
        self._request("master", "GET", f"/dir/assign?collection={BUCKET}")
        self._request("filer", "PUT", f"/buckets/{BUCKET}/ready", b"ready")  # this also creates the bucket
        self._request("filer", "DELETE", f"/buckets/{BUCKET}/ready")
        return True

    def _request(self, part: str, method: str, path: str, body: bytes | None = None) -> None:
        request = urllib.request.Request(f"http://127.0.0.1:{self._ports[part]}{path}", body, method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=REPLY_S).close()
