"""Words the error of a store, and tells a refusal from an outage.

obstore gives only text, so the causes are found by the codes that S3, Google and Azure document.
"""

from __future__ import annotations

import re

from quorepo.cluster.backup.archive.faults import ArchiveRefused, ArchiveUnavailable

_CREDENTIALS = (
    "correct the credentials in the environment (a node reads them when it starts); for an AWS "
    "profile or SSO: aws configure export-credentials --format env"
)
# The first pattern that matches gives the cause and the next step.
_REFUSALS = (
    (
        r"/latest/api/token|/latest/meta-data/|/computeMetadata/|/metadata/identity/",
        "the environment has no credentials, and the machine has no role",
        _CREDENTIALS,
    ),
    (
        r"InvalidAccessKeyId|SignatureDoesNotMatch|ExpiredToken|InvalidToken|AuthenticationFailed"
        r"|401 Unauthorized|Missing (AccessKeyId|SecretAccessKey)",
        "the credentials are wrong or have expired",
        _CREDENTIALS,
    ),
    (
        r"Unable to (open|decode) service account file",
        "the file of Google's credentials is of no use",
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
    (r"RequestTimeTooSkewed", "this machine's clock differs from the store's", "set the clock"),
    (
        r"403 Forbidden|AccessDenied",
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
)


def store_error(attempt: str, error: Exception) -> ArchiveUnavailable:
    """`attempt` says what failed, such as "cannot read NAME from URL"."""
    words = _words(error)
    for pattern, cause, step in _REFUSALS:
        if re.search(pattern, words):
            return ArchiveRefused(attempt, cause, step, words)
    if "TimedOut" in str(error):
        words = f"no answer in time, so the store hangs or the link is too slow ({words})"
    return ArchiveUnavailable(f"{attempt}: {words}")


def _words(error: Exception) -> str:
    """Keeps only code and message of a store's XML, because the rest may quote a session token."""
    text = " ".join(str(error).partition("\n\nDebug source")[0].split())
    start, *answer = re.split(r"<\?xml|<Error>", text, maxsplit=1)
    return start + ": ".join(re.findall(r"<(?:Code|Message|Header)>([^<]*)", "".join(answer)))
