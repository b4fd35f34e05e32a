"""What every destination must do, then what is specific to directories and to S3."""

from __future__ import annotations

import errno
import os
import ssl
import stat
import subprocess
import sys
import threading
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from respkv.admin.backup.destination import DestinationError, Exists, Missing, Refused
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.opening import open_destination
from respkv.admin.backup.s3 import S3Destination
from respkv.system import platform
from tests.support import s3_mock
from tests.support.cluster import free_ports
from tests.support.fault_disk import FaultDisk
from tests.support.s3_mock import Error, S3Mock
from tests.support.seaweedfs import ACCESS_KEY, BUCKET, SECRET_KEY, SeaweedFS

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


@pytest.fixture
def store(monkeypatch):
    with S3Mock() as mock:
        for name, value in mock.variables.items():
            monkeypatch.setenv(name, value)
        yield mock


def bucket(prefix="p", retry_s=10.0):
    return S3Destination(BUCKET, prefix, retry_s=retry_s)


@pytest.fixture(params=["directory", "mock", pytest.param("s3", marks=pytest.mark.campaign)])
def location(request, tmp_path):
    if request.param == "directory":
        return str(tmp_path / "an archive")
    server = request.getfixturevalue("store" if request.param == "mock" else "server")
    return server.url(f"{uuid.uuid4().hex}/an archive")


@pytest.fixture
def destination(location):
    return open_destination(location, creates=True)


def failure(call, *arguments, kind=DestinationError):
    """Returns the message of a call that must fail for another reason than a missing or an existing object."""
    with pytest.raises(DestinationError) as raised:
        call(*arguments)
    assert raised.type is kind
    assert "\n" not in str(raised.value)
    assert SECRET_KEY not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


def failures(destination, kind=DestinationError):
    """Calls every method at once, and returns the messages."""
    calls = [(destination.create, "a/new", data) for data in (b"", LARGE)]
    calls += [(destination.read, "a/b"), (destination.read, "a/b", 1), (destination.delete, "a/c")]
    calls += [(destination.sizes,)]
    with ThreadPoolExecutor(len(calls)) as pool:
        messages = list(pool.map(lambda call: failure(*call, kind=kind), calls))
    assert all(str(destination) in message for message in messages)
    return messages


# -- every destination


@pytest.mark.parametrize("data", [b"a", b"abcdef", pytest.param(LARGE, marks=pytest.mark.slow)], ids=len)
def test_an_object_is_read_whole_or_up_to_a_limit(destination, location, data):
    destination.create("a/b/c", data)
    reopened = open_destination(location + "/")
    assert str(reopened) == location
    assert reopened.sizes() == {"a/b/c": len(data)}
    for limit in (None, 0, 3, 100):
        read = reopened.read("a/b/c", limit)
        assert type(read) is bytes
        assert read == data[:limit]


def test_an_empty_object_is_read(destination):
    destination.create("a", b"")
    assert destination.read("a") == destination.read("a", 10) == b""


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
    sizes = {f"log/{number:04}": 1 + number % 7 for number in range(1100)}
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


REMOTE = ["backup@nas:/srv", "192.0.2.1:/export", "nas:backup", "nas:/backup", "[2001:db8::1]:/a", "backup@nas/srv"]
REMOTE += ["key:hunter2@nas/a", r"\\nas\share", "192.0.2.1/export", "nas.local/backup", "bucket.s3.amazonaws.com/p"]
REMOTE += ["s3//bucket/p", "s3;//bucket/p", "s3/bucket", " s3://bucket", "'s3://bucket'", "arn:aws:s3:::bucket"]


@pytest.mark.parametrize("text", REMOTE)
def test_a_name_of_another_machine_does_not_become_a_directory(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    for creates in (True, False):
        with pytest.raises(ValueError, match=r"another machine.* put \./ before it") as raised:
            open_destination(text, creates=creates)
        assert "hunter2" not in str(raised.value)
    assert not list(tmp_path.iterdir())

    open_destination(f"./{text}", creates=True).create("archive", b"label")
    assert open_destination(text).read("archive") == b"label"
    with pytest.raises(ValueError, match="another machine"):
        open_destination(text, creates=True)


def test_a_share_with_forward_slashes_does_not_become_a_directory(tmp_path):
    with pytest.raises(ValueError, match=r"another machine.* a single /"):
        open_destination(f"/{tmp_path}/share", creates=True)


@pytest.mark.parametrize("text", ["backup", "backup.old/a", "a/14:05", "a/b@c", "s3-copy", "v1.2", "a/example.com"])
def test_an_ordinary_relative_path_is_a_directory(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    assert str(open_destination(text, creates=True)) == str(tmp_path / text)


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


def test_foreign_files_do_not_disturb_a_listing(tmp_path):
    destination = open_destination(str(tmp_path))
    destination.create("000001/log/1", b"x")
    for directory in (tmp_path, tmp_path / "000001/log"):
        (directory / os.fsdecode(b"\xff\n")).touch()
        (directory / "loop").symlink_to("loop")
        (directory / "up").symlink_to(".")
        (directory / "dangling").symlink_to("nothing")
        (directory / "private").mkdir(0)
        os.mkfifo(directory / "pipe")
    assert {name: size for name, size in destination.sizes().items() if size} == {"000001/log/1": 1}


def test_a_directory_of_the_archive_may_be_a_link_but_not_an_unreadable_one(tmp_path):
    open_destination(str(tmp_path / "other disk"), creates=True).create("log/1", b"x")
    destination = open_destination(str(tmp_path / "a"), creates=True)
    (tmp_path / "a/000001").symlink_to(tmp_path / "other disk")
    assert destination.sizes() == {"000001/log/1": 1}
    (tmp_path / "a/000002").symlink_to("000002")
    assert "symbolic links" in failure(destination.sizes)


@pytest.mark.parametrize("number", [errno.EACCES, errno.EPERM, errno.EROFS])
def test_a_directory_that_may_not_be_changed_refuses(tmp_path, number):
    disk = FaultDisk()
    disk.fail("create unlink", number)
    destination = DirectoryDestination(tmp_path, disk=disk)
    assert os.strerror(number) in failure(destination.create, "a", b"x", kind=Refused)
    assert os.strerror(number) in failure(destination.delete, "a", kind=Refused)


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
    assert reason in failure(open_destination, "s3://bucket", kind=Refused)


@pytest.mark.parametrize(
    ("variable", "value", "header"),
    [
        ("AWS_SESSION_TOKEN", "", "x-amz-security-token"),  # an empty one counts as unset
        ("AWS_SESSION_TOKEN", "token", "x-amz-security-token"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "AES256", "x-amz-server-side-encryption"),
    ],
)
def test_an_upload_has_the_header_of_a_variable(store, monkeypatch, variable, value, header):
    monkeypatch.setenv(variable, value)
    bucket().create("a", b"data")
    assert {request.headers[header] for request in store.requests if request.method == "PUT"} == {value or None}


@pytest.mark.parametrize("fault", s3_mock.TRANSIENT, ids=lambda fault: getattr(fault, "code", fault))
def test_every_request_survives_a_transient_fault(store, fault):
    destination = bucket()
    assert destination.sizes() == {}
    for call, arguments, expected in [
        (destination.create, ("a", b"data"), None),
        (destination.create, ("large", LARGE[: 1 << 20]), None),
        (destination.read, ("a",), b"data"),
        (destination.read, ("a", 2), b"da"),
        (destination.delete, ("large",), None),
        (destination.sizes, (), {"a": 4}),
    ]:
        store.fail_next(fault, fault, fault)
        assert call(*arguments) == expected
    assert store.objects == {"p/a": b"data"}
    assert {request.method for request in store.requests} <= {"PUT", "HEAD", "GET", "DELETE", "LIST"}


@pytest.mark.parametrize("fault", [s3_mock.LOST_RESPONSE, s3_mock.SLOW_DOWN, s3_mock.CONFLICT], ids=str)
def test_a_repeated_upload_does_not_take_another_writers_object_for_its_own(store, fault):
    store.objects["p/a"] = b"theirs"
    store.fail_next(fault)
    with pytest.raises(Exists):
        bucket().create("a", b"ours")
    assert store.objects == {"p/a": b"theirs"}


def test_retries_end_with_the_explanation_of_the_store(store):
    store.fault = lambda _: s3_mock.SLOW_DOWN
    explanation = "503 Service Unavailable (SlowDown: Please reduce your request rate.)"
    assert all(explanation in message for message in failures(bucket(retry_s=0.2)))


def test_the_answer_of_the_store_is_known_while_a_request_is_retried(store):
    destination, seen = bucket(), []
    faults = [Error(507, "XMinioStorageFull"), s3_mock.SLOW_DOWN]

    def fault(request):
        if request.method != "PUT":
            return None
        destination.sizes()  # the success of another request changes nothing
        seen.append(destination.pending_failure())
        assert not destination.pending_failure(3600)
        return faults.pop(0) if faults else None

    store.fault = fault
    destination.create("a", b"data")
    answered = f"{destination}: {store.variables['AWS_ENDPOINT_URL']} answered"
    assert seen[:2] == ["", f"{answered} 507 Insufficient Storage (XMinioStorageFull)"]
    assert seen[2].startswith(f"{answered} 503")
    assert not destination.pending_failure()


def test_an_endpoint_that_never_answered_gets_a_part_of_the_retry_time(store, monkeypatch):
    store.fail_next(*[s3_mock.RESET] * 10)
    assert "no answer from http://127.0.0.1" in failure(bucket(retry_s=4).sizes)
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{free_ports(1)}")
    assert "Connection refused" in failure(bucket(retry_s=4).sizes)


def test_a_store_that_has_answered_gets_the_whole_retry_time(store):
    destination = bucket()
    destination.sizes()
    store.fail_next(*[s3_mock.RESET] * 8)
    assert destination.sizes() == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (Error(403, "AccessDenied", "An explicit\ndeny in <policy>"), "(AccessDenied: An explicit deny in <policy>)"),
        (Error(404, "NoSuchBucket"), "(NoSuchBucket): create the bucket"),
        (Error(400, "KMS.DisabledException", "The key is disabled."), "(KMS.DisabledException: The key is disabled.)"),
        (Error(405, ""), "answered 405 Method Not Allowed"),
        (Error(301, "PermanentRedirect"), "check AWS_REGION"),
    ],
)
def test_a_request_that_cannot_succeed_is_refused_at_once(store, error, reason):
    store.fault = lambda _: error
    messages = failures(bucket(), Refused)
    assert all(reason in message for message in messages), messages
    assert sum(request.method != "HEAD" for request in store.requests) == len(messages)


def test_an_error_repeats_no_credentials(store):
    token = "Ab0+/" * 40
    explanation = f"{ACCESS_KEY} {SECRET_KEY} {token} /a?X-Amz-Signature=hunter2 \x1b[2J is bad"
    store.fault = lambda _: Error(400, "ExpiredToken", explanation, "<Token-0>hunter2</Token-0>")
    for message in failures(bucket(), Refused):
        assert "(ExpiredToken: *** *** *** /a*** [2J is bad): renew" in message
        assert "hunter2" not in message


def test_a_store_without_conditional_writes_is_refused(store):
    store.fault = lambda request: request.headers.__delitem__("If-None-Match")
    assert "ignores If-None-Match" in failure(bucket().create, "a", b"", kind=Refused)
    assert not store.objects
    store.fault = lambda _: Error(501, "NotImplemented")
    assert "must support conditional writes" in failure(bucket().create, "a", b"", kind=Refused)


def test_a_bucket_with_object_lock_gets_checksums(store):
    required = Error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
    store.fault = lambda request: None if "x-amz-checksum-sha256" in request.headers else required
    bucket().create("a", b"data")
    assert not store.faults


@pytest.mark.parametrize(
    "error", [Error(400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256'"), Error(501, "NotImplemented")]
)
def test_a_store_that_rejects_checksums_gets_none(store, error):
    store.fault = lambda request: error if "x-amz-checksum-sha256" in request.headers else None
    destination = bucket()
    destination.create("a", b"1")
    destination.create("b", b"2")
    assert (store.objects, len(store.faults)) == ({"p/a": b"1", "p/b": b"2"}, 1)


@pytest.mark.parametrize("prefix", ["", "a b/c+é"])
@pytest.mark.parametrize(
    "foreign", ["/x", "log//x", "log/2//x", "log/./x", "z/..", "log/2\x01", "\0", "log/2/", "log/9/"]
)
def test_a_foreign_key_does_not_disturb_a_listing(store, prefix, foreign, monkeypatch):
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)  # it takes longer than a request
    store.page_size = 2
    own = {f"log/{number}": number for number in range(1, 6)}
    folder = f"{prefix}/" if prefix else ""
    store.objects = {folder + name: bytes(size) for name, size in (own | {foreign: 0}).items()}
    destination = bucket(prefix)
    assert destination.sizes() == destination.sizes() == own


@pytest.mark.slow
@pytest.mark.parametrize("foreign", [{}, {"p//x": b""}], ids=["plain", "foreign key"])
def test_a_long_listing_continues_after_each_failure(store, foreign):
    own = {f"{number:04}": 1 for number in range(9500)}
    store.objects = {f"p/{name}": b"x" for name in own} | foreign
    faults = iter(s3_mock.TRANSIENT * 2)
    store.fault = lambda _: None if len(store.requests) % 3 else next(faults)
    assert bucket().sizes() == own
    assert len(store.requests) < 20


@pytest.mark.campaign
def test_a_server_accepts_the_signature_of_a_listing_with_foreign_keys(server):
    destination = bucket(f"{uuid.uuid4().hex}/a b")
    own = {f"log/{number:04}": 1 for number in range(1100)}
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: destination.create(name, b"x"), own))
    destination._has_malformed_keys = True  # SeaweedFS would normalize such a key
    assert destination.sizes() == own


@pytest.mark.campaign
@pytest.mark.parametrize("hangs", [False, True])
def test_a_slow_upload_continues_only_while_the_store_answers_probes(store, hangs):
    uploading, ended = threading.Event(), threading.Event()

    def delay(request):
        if request.method == "PUT" and not uploading.is_set():
            uploading.set()
            ended.wait(None if hangs else 35)
        elif hangs and uploading.is_set():
            ended.wait()

    store.fault = delay
    try:
        if hangs:
            assert "timed out" in failure(bucket(retry_s=0).create, "a", LARGE)
        else:
            bucket(retry_s=0).create("a", LARGE)
    finally:
        ended.set()


@pytest.mark.campaign
def test_a_wrong_key_is_reported(server, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY + "-wrong")
    assert all("check AWS_SECRET_ACCESS_KEY" in message for message in failures(bucket(), Refused))


@pytest.mark.campaign
@pytest.mark.usefixtures("server")
def test_a_missing_bucket_is_not_a_missing_object():
    messages = failures(open_destination("s3://no-such-bucket/a", creates=True), Refused)
    assert all("the bucket" in message for message in messages), messages


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("fault", "repair", "reason"), [("stop", "start", "refused"), ("pause", "resume", "timed out")]
)
def test_an_unavailable_server_is_reported_and_is_used_again_when_it_returns(server, fault, repair, reason):
    destination = bucket(fault, retry_s=1)
    destination.create("a/b", b"before")
    getattr(server, fault)()
    try:
        messages = failures(destination)
    finally:
        getattr(server, repair)()
    assert all(reason in message for message in messages), messages
    destination.create("after", b"")
    assert destination.read("a/b") == b"before"
