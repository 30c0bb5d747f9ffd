"""Accesses an object store or a folder through obstore; each object is written atomically.

Every method blocks, may be called from any thread, and raises ArchiveUnavailable.
"""

import contextlib
import functools
import os
import random
import re
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import (
    AlreadyExistsError,
    BaseError,
    NotSupportedError,
    PermissionDeniedError,
    PreconditionError,
)
from obstore.store import LocalStore, ObjectStore, S3Store, from_url

from quorepo.cluster.backup.archive.faults import (
    ArchiveGone,
    ArchiveRefused,
    ArchiveUnavailable,
    ArchiveUnusable,
)
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.storage.disk.layout import fsync_dir, fsync_file
from quorepo.storage.disk.ownership import owner_of_new_files, user_name
from quorepo.storage.disk.presence import exists
from quorepo.storage.failpoints import failpoint

if TYPE_CHECKING:
    from obstore import ObjectMeta

TIMEOUT_S = 120.0
INCOMING = "incoming"  # files that do not have their names yet, and probes; an expiry deletes them
PROBE = "conditional-write"
_LARGE_BYTES, _LARGEST_BYTES = 256 * 1024, 8 * 1024**2
_PARALLEL_LARGE_FILES = 32  # about the most large objects that one process moves at a time
_SLOW_LINK_TIMEOUTS = 5  # then a piece of 8 MiB needs 112 kbit/s
_PAUSE_S_MIN, _PAUSE_S_MAX, _PAUSE_FACTOR = 0.1, 2.0, 3  # between two attempts

# For each kind of store: obstore's options, and the variables from which it reads them.
_CREDENTIAL_VARIABLES: dict[str, dict[str, tuple[str, ...]]] = {
    "s3": {
        "aws_access_key_id": ("AWS_ACCESS_KEY_ID",),
        "aws_secret_access_key": ("AWS_SECRET_ACCESS_KEY",),
        "aws_session_token": ("AWS_SESSION_TOKEN",),
    },
    "az": {
        "account_key": ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY"),
        "sas_key": ("AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_SAS_TOKEN"),
        "token": ("AZURE_STORAGE_TOKEN",),
        "client_id": ("AZURE_STORAGE_CLIENT_ID", "AZURE_CLIENT_ID"),
        "client_secret": ("AZURE_STORAGE_CLIENT_SECRET", "AZURE_CLIENT_SECRET"),
        "tenant_id": ("AZURE_STORAGE_TENANT_ID", "AZURE_TENANT_ID"),
    },
}

_CREDENTIALS = (
    "correct the credentials in the environment (a node reads them when it starts); for an AWS "
    "profile or SSO: aws configure export-credentials --format env"
)
RETAINED = "a retention rule or a hold of the bucket keeps the object"
_NO_CAS = "No CA certificates were loaded"  # only in obstore's debug text
# The first pattern that matches gives the cause and the next step.
_REFUSALS = (
    (
        r"/latest/api/token|/latest/meta-data/|/computeMetadata/|/metadata/identity/",
        "the environment has no credentials, and the machine has no role",
        f"{_CREDENTIALS}; a container on EC2 gets the role only with a metadata hop limit of 2",
    ),
    (
        r"sts\.amazonaws\.com/doc[^>]*>"
        r"(AccessDenied|ExpiredToken|IDPRejectedClaim|InvalidIdentityToken)",
        "the token service (STS) refuses the role",
        "check AWS_ROLE_ARN, the role's trust policy, and the account's OpenID Connect provider",
    ),
    (
        r"Error performing token request.*status code: 40[0134]",
        "the token service of Azure or Google refuses the credentials",
        "check the client, its secret or key, and the federation of a workload identity",
    ),
    (
        r"Error reading federated token file|Failed to read (EKS )?token file",
        "the file with the workload identity's token is unreadable",
        "check AWS_WEB_IDENTITY_TOKEN_FILE or AZURE_FEDERATED_TOKEN_FILE, and the file's mode",
    ),
    (
        r"InvalidAccessKeyId|SignatureDoesNotMatch|ExpiredToken|InvalidToken|AuthenticationFailed"
        r"|401 Unauthorized|\(code: 401\)|Missing (AccessKeyId|SecretAccessKey)"
        r"|TokenRefreshRequired|InvalidAuthenticationInfo|Invalid Access Key|SAS (key|query pair)",
        "the credentials are wrong or have expired",
        _CREDENTIALS,
    ),
    (
        r"Account must be specified",
        "the URL names no storage account",
        "give the account in the URL: ?account_name=NAME",
    ),
    (
        r"KMS\.(Disabled|NotFound|KMSInvalidState|InvalidKeyUsage|AccessDenied)Exception",
        "the bucket's KMS key is disabled, missing or denied",
        "enable the key, and check its policy",
    ),
    (
        r"Unable to (open|decode) service account file|RSA key|[Pp]em file",
        "the Google credentials file is unreadable or invalid",
        "name the key of a service account in GOOGLE_APPLICATION_CREDENTIALS",
    ),
    (
        r"NoSuchBucket|ContainerNotFound|InvalidBucketName",
        "the bucket does not exist",
        "correct the bucket and the endpoint in the URL, or create the bucket",
    ),
    (
        r"redirect without LOCATION|AuthorizationHeaderMalformed",
        "the bucket is in another region",
        "give the bucket's region in the URL: ?region=REGION",
    ),
    (
        r"InvalidObjectState|BlobArchived",
        "an object is in cold storage",
        "bring the objects back to a class that can be read at once, and remove the lifecycle rule",
    ),
    (
        r"(os error |\[Errno )(28|122)\b|507 Insufficient Storage|QuotaExceeded|XMinioStorageFull",
        "the store is full",
        "give the store more space, or raise its quota; delete none of its objects by hand",
    ),
    (r"RequestTimeTooSkewed", "this machine's clock differs from the store's", "set the clock"),
    (
        r"(?i)RetentionPolicyNotMet|ObjectUnderActiveHold|ObjectLockedByBucket|BlobImmutableDueTo"
        r"|blob is immutable",  # obstore keeps only the status line of Azure's batch deletion
        RETAINED,
        "repeat the command when the object is older than the bucket's retention",
    ),
    (
        r"403 Forbidden|AccessDenied|\(code: 403\)",  # the last is within a batch deletion
        "the store denies access: the credentials are wrong or lack this right",
        "check the credentials in the environment, and the bucket's policy",
    ),
    (
        r"(?i)x-amz-checksum",
        "the store wants another checksum, or none",
        "set checksum_algorithm in the URL to sha256, crc64nvme or none",
    ),
    (
        r"\[Errno (2|20)\]",
        "the folder does not exist",
        "correct the path, or mount the folder",
    ),
    (
        r"(os error |\[Errno )(13|30)\b",
        "this user has no access to the folder or to a file in it",
        "check that the folder is mounted and all its files belong to the nodes' user, and run "
        "commands as that user",
    ),
    (
        r"Unable to copy file.*os error (1|95)\)",
        "the folder's file system has no hard links",
        "use another file system, or a bucket",
    ),
    (
        _NO_CAS,
        "this machine has no CA certificates, or SSL_CERT_FILE or SSL_CERT_DIR names none",
        "set SSL_CERT_FILE to a readable PEM file, or unset both and install the system's CAs; "
        "a node reads them when it starts",
    ),
    (
        r"InvalidCertificate\(UnknownIssuer",
        "this machine does not trust the CA of the store's TLS certificate",
        "add the CA to the system's CAs, or to the file in SSL_CERT_FILE, and restart the nodes",
    ),
    (
        r"InvalidCertificate\(NotValidForName",
        "the store's TLS certificate is for another name",
        "correct the endpoint in the URL, or the certificate",
    ),
    (
        r"InvalidCertificate\(",
        "the store's TLS certificate is not valid",
        "check the certificate, and this machine's clock",
    ),
)
# Transient faults that obstore may not retry. It retries a failed connect, 408, 429 and 5xx, but a
# broken connection only for a read or an overwrite, and not within a listing's body. It counts its
# period from the request's start, so that is over after a timeout. See client/retry.rs of the crate
# object_store.
_TRANSIENT = re.compile(
    r"HttpError \{\s*kind: (Interrupted|Request|Decode|Unknown|Timeout)"
    r"|<Code>(RequestTimeout|IncompleteBody|BadDigest|ConditionalRequestConflict|OperationAborted)<"
    r"|\(code: (408|429|50[0234]|InternalError|ServiceUnavailable|SlowDown)\)"  # within a batch
)
_RETRIED_BY_OBSTORE = re.compile(r", after \d+ retries")
# Why a connection failed, in obstore's debug text: a certificate, a lookup, or a system call.
_CONNECTION_FAULT = re.compile(
    r'InvalidCertificate\(\s*(?P<certificate>\w+)|"(?P<lookup>failed to lookup address[^"]*)"'
    r'|Os \{[^}]*message: "(?P<call>[^"]*)"'
)


class Listed(NamedTuple):
    """The name, size and modification time of one object in a bucket listing."""

    name: str
    size_bytes: int
    modified_ms: int


class _Attempts:
    """Retries one request after transient faults, for a period from the first fault."""

    def __init__(self, period_s: float) -> None:
        self.has_retried = False  # so an attempt that seemed to fail may have taken effect
        self._period_s, self._pause_s = period_s, _PAUSE_S_MIN
        self._deadline: float | None = None

    def run[T](self, request: Callable[[], T]) -> T:
        """Returns the request's result, or raises its last error."""
        while True:
            try:
                return request()
            except BaseError as error:
                self.has_retried |= bool(_RETRIED_BY_OBSTORE.search(str(error)))
                if not self._may_retry(error):
                    raise

            self.has_retried = True
            time.sleep(random.uniform(self._pause_s / 2, self._pause_s))  # noqa: S311 - jitter
            self._pause_s = min(_PAUSE_FACTOR * self._pause_s, _PAUSE_S_MAX)

    def _may_retry(self, error: BaseError) -> bool:
        if not _TRANSIENT.search(str(error)) or isinstance(store_error("", error), ArchiveRefused):
            return False
        self._deadline = self._deadline or time.monotonic() + self._period_s
        return time.monotonic() < self._deadline


class Bucket:
    """Reads, writes and lists the objects below one URL of an object store or a folder."""

    def __init__(self, url: str, *, create: bool = False, timeout_s: float = TIMEOUT_S) -> None:
        """Opens the store; `create` makes a missing folder. Raises InvalidArgument for a wrong URL.

        A store may be silent for `timeout_s`. After a transient fault or such a silence, a request
        is retried for a quarter of that.
        """
        self.url, self._timeout_s = StoreUrl.parse(url), timeout_s
        self._denies_taken_names = self._is_link_slow = False
        self._one_at_a_time = threading.Lock()
        root = self.url.folder
        with self._doing("open"):
            if root and create:
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder = SharedFolder(root) if root else None
            self._store = LocalStore(root) if root else self._connect(timeout_s)

    def check_writer(self) -> None:
        """Raises ArchiveRefused if the store is a folder that this process must not write to, for
        example because it is no longer mounted.

        It writes nothing.
        """
        if self._folder:
            with self._doing("write to"):
                self._folder.check_writer()

    def begin_again(self) -> None:
        """Accepts the store's folder as it is now, even if it is empty, and makes a missing one."""
        if root := self.url.folder:
            with self._doing("open"):
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._folder = SharedFolder(root)

    def check_conditional_writes(self) -> None:
        """Raises ArchiveUnusable for a store that would let two writers create one name."""
        # The contents differ, or a retry of the second write would take the first for its own.
        if self.create(PROBE, b"") and self.create(PROBE, b"overwritten"):
            raise self._unconditional()
        if self._denies_taken_names:  # so does a store that denies all writes
            self.create(f"{INCOMING}/{uuid.uuid4().hex}", b"")

    def create(self, name: str, data: bytes) -> bool:
        """Writes an object durably. Returns False, and changes nothing, if the name is taken.

        A retry may find the name taken by its own first attempt. It then returns True if the object
        has these bytes.
        """
        attempts = self._attempts()
        with self._doing(f"write {name} to"):
            failpoint("archive.create.before")
            try:
                attempts.run(lambda: self._put(name, data, overwrite=False))
            except AlreadyExistsError, PreconditionError:
                # S3 also answers so while a rival's write is in progress, which may still fail.
                if self.exists(name):
                    return self._is_own(name, data, attempts)
                raise
            except PermissionDeniedError:
                # A store may check the right to overwrite before it checks the condition.
                with contextlib.suppress(ArchiveUnavailable):  # the first answer says more
                    if self.exists(name):
                        self._denies_taken_names = True
                        return self._is_own(name, data, attempts)
                raise
            except (NotSupportedError, NotImplementedError) as error:
                raise self._unconditional() from error
            except BaseError as error:
                has_own_cause = isinstance(store_error("", error), ArchiveRefused)
                if "501 Not Implemented" in str(error) and not has_own_cause:
                    raise self._unconditional() from error
                raise
            failpoint("archive.create.after")
        return True

    def replace(self, name: str, data: bytes) -> None:
        """Overwrites an object. Only an operator's command may do this; a node never does."""
        with self._doing(f"rewrite {name} in"):
            self._attempts().run(lambda: self._put(name, data, overwrite=True))

    def delete(self, name: str) -> None:
        """Removes an object, if it exists. A node never does this.

        The request may be repeated, or arrive late. So nobody may reuse the name soon afterwards.
        """
        with self._doing(f"delete {name} from"), _unless_absent():
            self._attempts().run(lambda: obstore.delete(self._store, name))

    def get(self, name: str) -> memoryview | None:
        """Returns an object's bytes; None if it does not exist."""
        with self._doing(f"read {name} from"), _unless_absent():
            return memoryview(self._attempts().run(lambda: obstore.get(self._store, name).bytes()))
        return None

    def exists(self, name: str) -> bool:
        """Returns whether the store has an object of this name."""
        with self._doing(f"look for {name} in"), _unless_absent():
            self._attempts().run(lambda: self._head(name))
            return True
        return False

    def exists_uncached(self, name: str) -> bool:
        """Returns whether an object exists, bypassing NFS's cache. It is for polling a small
        folder.

        NFS remembers for a minute that a name is absent, but checks a folder when it is opened.
        """
        if self._folder is None:
            return self.exists(name)
        path = self._folder.root / name
        with self._doing(f"look for {name} in"):
            return path in path.parent.iterdir()

    def listing(self, folder: str = "", after: str | None = None) -> Iterator[Listed]:
        """Yields the objects below `folder` whose names sort after `after`.

        The listing has no order, and may be out of date. It leaves out hidden files, such as a
        Mac's `._NAME`.
        """
        with self._doing(f"list {folder}/ in"):
            pages = _Pages(self._store, folder, after)
            while page := self._attempts().run(pages.next):
                for one in page:
                    if one["path"] == folder:  # S3's console makes an empty object for a folder
                        continue
                    if "/." in f"/{one['path']}":
                        continue
                    yield Listed(
                        one["path"], one["size"], int(one["last_modified"].timestamp() * 1000)
                    )

    def folders(self, folder: str) -> list[str]:
        """Returns the names of the folders directly in `folder`."""
        with self._doing(f"list {folder}/ in"):
            found = self._attempts().run(lambda: obstore.list_with_delimiter(self._store, folder))
        return sorted(name.rstrip("/").rpartition("/")[2] for name in found["common_prefixes"])

    def _attempts(self) -> _Attempts:
        return _Attempts(self._timeout_s / 4)

    def _is_own(self, name: str, data: bytes, attempts: _Attempts) -> bool:
        """Whether an earlier attempt of this write may have created the object that it found."""
        was_sent_before = attempts.has_retried or self._is_link_slow  # see `_send`
        stored = self.get(name) if was_sent_before else None
        return stored is not None and bytes(stored) == data

    def _head(self, name: str) -> None:
        try:
            obstore.head(self._store, name)
        except BaseError as error:
            if "400 Bad Request" not in str(error):
                raise
            obstore.get(self._store, name)  # only a body names the cause, such as expired keys

    def _put(self, name: str, data: bytes, *, overwrite: bool) -> None:
        if self._folder is None:
            self._send(name, data, "overwrite" if overwrite else "create")
            return
        self._folder.check_writer()
        # obstore syncs nothing, so a power cut could leave an empty file under the final name.
        root = self._folder.root
        temporary = f"{INCOMING}/{uuid.uuid4().hex}"
        try:
            obstore.put(self._store, temporary, data, use_multipart=False)
            (root / temporary).chmod(0o600)
            fsync_file(root / temporary)
            self._folder.check_writer()  # one object would make a bare mount point look used
            obstore.rename(self._store, temporary, name, overwrite=overwrite)
        finally:
            (root / temporary).unlink(missing_ok=True)
        for parent in Path(name).parents:
            fsync_dir(root / parent)

    def _send(self, name: str, data: bytes, mode: Any) -> None:
        """Uploads an object. An upload shows no progress, so it must end within the timeout. After
        a timeout, large objects get more time and go one by one, until the link is fast again."""
        put = functools.partial(obstore.put, path=name, file=data, mode=mode, use_multipart=False)
        is_large, started = len(data) >= _LARGE_BYTES, time.monotonic()
        if not (is_large and self._is_link_slow):
            try:
                put(self._store)
                return
            except BaseError:
                if not is_large or time.monotonic() - started < self._timeout_s:
                    raise
            self._is_link_slow = True
        with self._one_at_a_time:
            started = time.monotonic()
            put(self._patient_store)
            bytes_in_timeout = len(data) * self._timeout_s / (time.monotonic() - started)
            self._is_link_slow = bytes_in_timeout < _PARALLEL_LARGE_FILES * _LARGEST_BYTES

    @functools.cached_property
    def _patient_store(self) -> ObjectStore:
        return self._connect(_SLOW_LINK_TIMEOUTS * self._timeout_s)

    def _connect(self, silence_s: float) -> ObjectStore:
        config, url = self.url.library_options(), urlsplit(self.url.location)
        make: Any = functools.partial(from_url, self.url.location)
        if url.scheme == "s3":  # `from_url` refuses the option aws_endpoint_url_s3
            prefix = unquote(url.path).lstrip("/") or None
            make = functools.partial(S3Store, url.netloc, prefix=prefix)
        store: ObjectStore = make(
            config=config | _trimmed_credentials(url.scheme),
            client_options={
                "allow_http": self.url.allows_http,
                "read_timeout": timedelta(seconds=silence_s),
                "timeout": timedelta(seconds=_PARALLEL_LARGE_FILES * silence_s),
            },
            # The pauses are random, and the library's ten retries may end within two seconds.
            retry_config={
                "max_retries": 1000,
                "retry_timeout": timedelta(seconds=self._timeout_s / 4),
                "backoff": {
                    "init_backoff": timedelta(seconds=_PAUSE_S_MIN),
                    "max_backoff": timedelta(seconds=_PAUSE_S_MAX),
                    "base": _PAUSE_FACTOR,
                },
            },
        )
        return store

    def _unconditional(self) -> ArchiveUnusable:
        return ArchiveUnusable(
            f"the store of {self.url.location} has no conditional writes (If-None-Match), so two "
            "nodes could overwrite each other",
            next_step="upgrade the store, or use another store",
        )

    @contextlib.contextmanager
    def _doing(self, action: str) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            raise store_error(f"cannot {action} {self.url.location}", error) from error


class _Pages:
    """Reads a listing page by page. After a failure, it continues behind the last page."""

    def __init__(self, store: ObjectStore, folder: str, after: str | None) -> None:
        self._list = functools.partial(obstore.list, store, folder or None, chunk_size=1000)
        self._stream: Iterator[Sequence[ObjectMeta]] | None = None
        self._last = after
        self._is_sorted = True

    def next(self) -> Sequence[ObjectMeta]:
        """Returns the next page, which is empty at the end."""
        self._stream = self._stream or iter(self._list(offset=self._last))
        try:
            page = next(self._stream, ())
        except BaseError as error:
            self._stream = None
            if self._is_sorted:
                raise
            # Folders and S3's directory buckets have no order, so a retry would skip objects.
            raise OSError(_words(error)) from error

        names = [self._last or "", *(one["path"] for one in page)]
        self._is_sorted = self._is_sorted and names == sorted(names)
        self._last = names[-1] or None
        return page


@contextlib.contextmanager
def _unless_absent() -> Iterator[None]:
    """Ends the block quietly if the object is missing, but not if its bucket is."""
    try:
        yield
    except FileNotFoundError as error:
        if "NoSuchBucket" in str(error) or "ContainerNotFound" in str(error):
            raise


class SharedFolder:
    """Guards writes to a store that is a folder shared by the nodes.

    It checks that the folder is still mounted, that an archive which it has seen is still there,
    and that the nodes' user could read a file that this process creates.
    """

    def __init__(self, root: Path) -> None:
        self.root, real = root, root.resolve(strict=True)
        self._mount = next(filter(os.path.ismount, (real, *real.parents)))
        self._had_archive = self._has_archive()

    def _has_archive(self) -> bool:
        return exists(self.root / "timelines") or exists(self.root / "log")

    def check_writer(self) -> None:
        """Raises ArchiveRefused or OSError if the nodes could not read what this process writes to
        the folder, for example because it is unmounted or belongs to another user.
        """
        attempt = f"cannot write to {self.root.as_uri()}"
        if sys.platform == "win32":
            why = "Windows can neither sync a folder nor give files to the nodes' user"
            raise ArchiveRefused(attempt, why, "run the command on a node")

        if self._has_archive():
            self._had_archive = True
        elif self._had_archive and not self._has_archive():  # a thread may have just begun it
            raise ArchiveGone(self.root.as_uri())
        if not os.path.ismount(self._mount):
            raise ArchiveRefused(attempt, "the folder is no longer mounted", "mount it again")
        # obstore would create a root that has vanished, open to all users and on the wrong disk.
        self.root.stat()

        firsts = (self.root / name for name in ("timelines", "tier"))  # of an archive, of a tier
        if (first := next(filter(exists, firsts), None)) is None:
            return  # a new store
        owner = first.stat().st_uid
        if owner != os.geteuid() and owner != owner_of_new_files(self.root):
            name = user_name(owner)
            raise ArchiveRefused(
                attempt,
                f"the archive belongs to the user {name}, who could not read this user's files",
                f"run commands with sudo -u {name}, and give all nodes the same uid",
            )


def store_error(attempt: str, error: Exception) -> ArchiveUnavailable:
    """Converts a store's error to ArchiveRefused, or to ArchiveUnavailable for an outage. `attempt`
    is a text such as "cannot read NAME from URL".

    obstore gives only text, so the codes that S3, Google and Azure document identify the cause.
    """
    words = _words(error)
    for pattern, cause, step in _REFUSALS:
        if re.search(pattern, words):
            return ArchiveRefused(attempt, cause, step, words)
    if "TimedOut" in str(error):
        words = f"no answer in time, so the store hangs or the link is too slow ({words})"
    return ArchiveUnavailable(f"{attempt}: {words}")


def _words(error: Exception) -> str:
    """Returns the store's error without what may quote a session token.

    It keeps the code and message of an XML answer, and of the debug text why a connection failed.
    """
    summary, _, debug = str(error).partition("\n\nDebug source")
    start, *answer = re.split(r"<\?xml|<Error>", " ".join(summary.split()), maxsplit=1)
    words = start + ": ".join(re.findall(r"<(?:Code|Message|Header)>([^<]*)", "".join(answer)))

    if "builder error" in start and _NO_CAS in debug:
        return f"{words}: {_NO_CAS}"

    fault = _CONNECTION_FAULT.search(debug) if "HTTP error" in start else None
    if fault is None:
        return words
    if fault["certificate"]:
        return f"{words}: InvalidCertificate({fault['certificate']})"
    return f"{words}: {fault['lookup'] or fault['call']}"


def _trimmed_credentials(scheme: str) -> dict[str, str]:
    """Returns the credentials in the environment as options, without surrounding white space.

    A Kubernetes Secret keeps the final newline of its file, and obstore would sign with it.
    """
    return {
        option: value.strip()
        for option, names in _CREDENTIAL_VARIABLES.get(scheme, {}).items()
        for name in names
        if (value := os.environ.get(name))
    }
