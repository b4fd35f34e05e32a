"""What every destination must do, then what is specific to directories and to S3."""

from __future__ import annotations

import errno
import http.server
import os
import stat
import subprocess
import sys
import threading
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from respkv.admin.backup.destination import DestinationError, Exists, Missing
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.opening import open_destination
from respkv.system import platform
from tests.support.fault_disk import FaultDisk
from tests.support.seaweedfs import ACCESS_KEY, SECRET_KEY, SeaweedFS

LARGE = bytes(range(256)) * (32 << 12)  # 32 MiB


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch):
    """Replaces the developer's AWS settings, so that no test can reach a real store or a metadata service."""
    for name in list(os.environ):
        if name.startswith("AWS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1")


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory):
    with SeaweedFS(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def server(shared_server, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", shared_server.variables["AWS_ENDPOINT_URL"])
    return shared_server


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.campaign)])
def location(request, tmp_path):
    if request.param == "directory":
        return str(tmp_path / "an archive")
    return request.getfixturevalue("server").url(f"{uuid.uuid4().hex}/an archive")


@pytest.fixture
def destination(location):
    return open_destination(location, creates=True)


def failure(call, *arguments):
    """Returns the message of a call that must fail for another reason than a missing or an existing object."""
    with pytest.raises(DestinationError) as raised:
        call(*arguments)
    assert raised.type is DestinationError
    assert "\n" not in str(raised.value)
    assert SECRET_KEY not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


def failures(destination):
    """Calls every method at once, and returns the messages."""
    calls = [(destination.create, "a/new", data) for data in (b"", LARGE)]
    calls += [(destination.read, "a/b"), (destination.read, "a/b", 1), (destination.delete, "a/c")]
    calls += [(destination.sizes,)]
    with ThreadPoolExecutor(len(calls)) as pool:
        messages = list(pool.map(lambda call: failure(*call), calls))
    assert all(str(destination) in message for message in messages)
    return messages


# -- every destination


@pytest.mark.parametrize("data", [b"", b"abcdef", pytest.param(LARGE, marks=pytest.mark.slow)], ids=len)
def test_an_object_is_read_whole_or_up_to_a_limit(destination, location, data):
    destination.create("a/b/c", data)
    reopened = open_destination(location + "/")
    assert str(reopened) == location
    assert reopened.sizes() == {"a/b/c": len(data)}
    for limit in (None, 0, 3, 100):
        read = reopened.read("a/b/c", limit)
        assert type(read) is bytes
        assert read == data[:limit]


def test_an_object_is_never_replaced(destination):
    destination.create("a/b", b"first")
    for data in (b"first", b"second", LARGE[: 1 << 20]):
        with pytest.raises(Exists, match="a/b"):
            destination.create("a/b", data)
    assert destination.read("a/b") == b"first"
    assert destination.sizes() == {"a/b": 5}


def test_a_deleted_object_is_missing_and_its_name_is_free(destination):
    destination.create("a/b", b"first")
    destination.delete("a/b")
    destination.delete("a/b")
    assert destination.sizes() == {}
    for limit in (None, 0, 1):
        with pytest.raises(Missing, match="a/b"):
            destination.read("a/b", limit)
    destination.create("a/b", b"second")
    assert destination.read("a/b") == b"second"


def test_a_listing_omits_a_destination_with_a_longer_name(destination, location):
    for name in ("top", "log/1", "log/2/3", "logs/4"):
        destination.create(name, b"x")
    open_destination(location + "2", creates=True).create("other", b"x")
    assert destination.sizes().keys() == {"top", "log/1", "log/2/3", "logs/4"}


@pytest.mark.slow
def test_one_of_several_concurrent_writers_wins(destination, location):
    writers = [open_destination(location) for _ in range(3)]  # SeaweedFS delays each loser by seconds
    barrier = threading.Barrier(len(writers))

    def wins(name, number):
        barrier.wait()
        with suppress(Exists):
            writers[number].create(name, bytes([number]) * 1000)
            return True

    with ThreadPoolExecutor(len(writers)) as pool:
        for name in (f"{attempt}/lock" for attempt in range(8)):
            won = list(pool.map(wins, [name] * len(writers), range(len(writers))))
            assert won.count(True) == 1
            assert destination.read(name) == bytes([won.index(True)]) * 1000


@pytest.mark.slow
def test_creating_deleting_and_listing_do_not_disturb_each_other(destination):
    destination.create("kept/object", b"x")

    def churn(name):
        for _ in range(50):
            destination.create(name, b"xy")
            assert destination.sizes().items() >= {"kept/object": 1, name: 2}.items()
            destination.delete(name)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(churn, ["a/b/1", "a/b/2", "a/b/3"]))
    assert destination.sizes() == {"kept/object": 1}


@pytest.mark.slow
def test_a_listing_has_more_objects_than_one_page_of_s3(destination):
    sizes = {f"log/{number:04}": number % 7 for number in range(1100)}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: destination.create(name, bytes(sizes[name])), sizes))
    assert destination.sizes() == sizes


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "empty"),
        ("gs://bucket/a", "gs:// is not supported"),
        ("https://key:hunter2@host/a", "https:// is not supported"),
        ("s3://", "bucket name"),
        ("s3:/bucket/a", "bucket name"),
        ("s3:bucket", "bucket name"),
        ("s3://key:hunter2@bucket/a", "AWS_ACCESS_KEY_ID"),
        ("s3://host:9000/bucket", "AWS_ENDPOINT_URL"),
        ("s3://bucket/a//b", "empty"),
        ("s3://bucket/../b", r"'\.\.'"),
        ("s3://bucket/a?secret=hunter2", r"'\?'"),
        ("~no-such-user/a", "home directory"),
    ],
)
def test_a_malformed_destination_is_refused(text, reason):
    with pytest.raises(ValueError, match=reason) as raised:
        open_destination(text)
    assert "hunter2" not in str(raised.value)


# -- directories


def test_a_directory_is_created_only_on_request_and_is_private(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert "does not exist" in failure(open_destination, "~/a/b")
    open_destination("~/a/b", creates=True).create("c/d", b"")
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert modes == {"a": 0o700, "b": 0o700, "c": 0o700, "d": 0o600}
    assert "not a directory" in failure(open_destination, "~/a/b/c/d")


def test_a_directory_that_disappears_is_not_created_again(tmp_path):
    destination = open_destination(str(tmp_path / "a"), creates=True)
    (tmp_path / "a").rmdir()
    assert all("does not exist" in message for message in failures(destination))
    assert not list(tmp_path.iterdir())


def test_the_mount_point_of_an_unmounted_disk_is_not_used(tmp_path, monkeypatch):
    with monkeypatch.context() as mounted:
        mounted.setattr(os.path, "ismount", lambda path: path == tmp_path)
        destination = open_destination(str(tmp_path))
    assert all("unmounted" in message for message in failures(destination))


def test_a_file_is_synced_before_it_appears_and_its_directories_after(tmp_path):
    disk, syncs = FaultDisk(), []
    disk.before("sync sync_dir", lambda call: syncs.append((call.fd or call.path, (tmp_path / "a/b").exists())))
    DirectoryDestination(tmp_path, disk=disk).create("a/b", b"x")
    assert not syncs[0][1]
    assert syncs[1:] == [(tmp_path / "a", True), (tmp_path, True)]


@pytest.mark.parametrize("method", ["create", "write", "sync"])
def test_a_full_disk_leaves_nothing_behind(tmp_path, method):
    disk = FaultDisk()
    disk.fail(method, errno.ENOSPC, torn=True)
    assert "No space left" in failure(DirectoryDestination(tmp_path, disk=disk).create, "a/b", b"data")
    assert not list(tmp_path.iterdir())
    assert not disk.descriptors


def test_a_killed_writers_file_is_not_listed_and_is_removed_once_it_is_old(tmp_path):
    disk = FaultDisk()
    disk.fail("sync unlink")
    failure(DirectoryDestination(tmp_path, disk=disk).create, "a", b"data")
    [abandoned] = tmp_path.iterdir()
    open_destination(str(tmp_path)).create("b", b"")
    os.utime(abandoned, (0, 0))
    assert open_destination(str(tmp_path)).sizes() == {"b": 0}
    assert abandoned.exists()
    open_destination(str(tmp_path)).create("c", b"")
    assert not abandoned.exists()


def test_empty_directories_are_removed_and_lost_and_found_is_ignored(tmp_path):
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "lost+found/#12").touch()
    destination = open_destination(str(tmp_path))
    destination.create("a/b/c", b"")
    destination.delete("a/b/c")
    assert destination.sizes() == {}
    assert [path.name for path in tmp_path.iterdir()] == ["lost+found"]


def test_hard_links_replace_a_missing_exclusive_rename(tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "_libc", object)
    destination = open_destination(str(tmp_path))
    destination.create("a", b"first")
    with pytest.raises(Exists):
        destination.create("a", b"second")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"first"]


# -- S3


@pytest.mark.slow
def test_a_missing_library_is_named():
    code = "import sys; sys.modules['obstore'] = None; from respkv.admin.backup import opening as o; "
    result = subprocess.run([sys.executable, "-c", code + "o.open_destination('s3://b')"], capture_output=True)
    assert b"DestinationError: an S3 destination needs the package obstore: run `pip install" in result.stderr


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"ACCESS_KEY_ID": None, "SECRET_ACCESS_KEY": None, "EC2_METADATA_DISABLED": "true"}, "no credentials"),
        ({"ACCESS_KEY_ID": None}, "only AWS_SECRET_ACCESS_KEY is set"),
        ({"SECRET_ACCESS_KEY": SECRET_KEY + "\n"}, "AWS_SECRET_ACCESS_KEY is empty, or has"),
        ({"ENDPOINT_URL": "127.0.0.1:1"}, "AWS_ENDPOINT_URL must have the form"),
        ({"ENDPOINT_URL": "http://127.0.0.1:port"}, "AWS_ENDPOINT_URL must have the form"),
        ({"ENDPOINT_URL": f"http://key:{SECRET_KEY}@127.0.0.1:1"}, "AWS_ENDPOINT_URL must have the form"),
        ({"CA_BUNDLE": "/no/such/file"}, "cannot read AWS_CA_BUNDLE"),
    ],
)
def test_a_bad_aws_variable_is_named_before_any_request(monkeypatch, variables, reason):
    for name, value in variables.items():
        if value is None:
            monkeypatch.delenv(f"AWS_{name}")
        else:
            monkeypatch.setenv(f"AWS_{name}", value)
    assert reason in failure(open_destination, "s3://bucket")


@contextmanager
def fake_store(monkeypatch, answer):
    """Yields a destination whose server answers each request with the status and body of `answer(request)`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def respond(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = answer(self)
            with suppress(OSError):
                self.send_response(status)
                self.send_header("ETag", '"1"')
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_DELETE = respond  # noqa: N815

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as fake:
        threading.Thread(target=fake.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{fake.server_port}")
        try:
            yield open_destination("s3://bucket/prefix")
        finally:
            fake.shutdown()


def test_a_store_that_ignores_the_condition_is_refused(monkeypatch):
    with fake_store(monkeypatch, lambda _: (200, b"")) as destination:
        assert "ignores If-None-Match" in failure(destination.create, "a", b"")


@pytest.mark.slow
def test_an_error_does_not_repeat_the_response(monkeypatch):
    body = f"<Error><Code>ExpiredToken</Code>\n<Token-0>{SECRET_KEY}</Token-0></Error>".encode()
    with fake_store(monkeypatch, lambda _: (400, body)) as destination:
        assert all("400 Bad Request (ExpiredToken): renew" in message for message in failures(destination))


@pytest.mark.campaign
@pytest.mark.parametrize("hangs", [False, True])
def test_a_slow_upload_continues_only_while_the_store_answers_probes(monkeypatch, hangs):
    uploading, ended = threading.Event(), threading.Event()

    def answer(request):
        if request.command == "PUT" and not uploading.is_set():
            uploading.set()
            ended.wait(None if hangs else 35)
            return 200, b""
        if hangs and uploading.is_set():
            ended.wait()
        return 412 if request.command == "PUT" else 404, b""

    with fake_store(monkeypatch, answer) as destination:
        try:
            if hangs:
                assert "timed out" in failure(destination.create, "a", LARGE)
            else:
                destination.create("a", LARGE)
        finally:
            ended.set()


@pytest.mark.campaign
def test_a_wrong_key_is_reported(server, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY + "-wrong")
    assert all("check AWS_SECRET_ACCESS_KEY" in message for message in failures(open_destination(server.url("a"))))


@pytest.mark.campaign
@pytest.mark.usefixtures("server")
def test_a_missing_bucket_is_not_a_missing_object():
    messages = failures(open_destination("s3://no-such-bucket/a", creates=True))
    assert all("the bucket" in message for message in messages), messages


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("fault", "repair", "reason"), [("stop", "start", "refused"), ("pause", "resume", "timed out")]
)
def test_an_unavailable_server_is_reported_and_is_used_again_when_it_returns(server, fault, repair, reason):
    destination = open_destination(server.url(fault))
    destination.create("a/b", b"before")
    getattr(server, fault)()
    try:
        messages = failures(destination)
    finally:
        getattr(server, repair)()
    assert all(reason in message for message in messages), messages
    destination.create("after", b"")
    assert destination.read("a/b") == b"before"
