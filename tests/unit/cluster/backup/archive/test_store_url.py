"""The URL of an archive. These tests only parse; they open no store."""

from pathlib import Path

import pytest

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.storage.errors import InvalidArgument


@pytest.mark.parametrize(
    "text", ["/mnt/a b", "file:///mnt/a%20b/", "file://localhost/mnt/a b", " FILE:/mnt/a b\n"]
)
def test_all_spellings_of_a_folder_parse_to_the_same_url(text):
    assert StoreUrl.parse(text) == StoreUrl("file:///mnt/a%20b", {}, Path("/mnt/a b"))


@pytest.mark.parametrize(
    ("options", "allowed"),
    [
        ("endpoint=https://s3.example.com", False),
        ("endpoint=http://127.0.0.1:9000", True),
        ("endpoint=http://s3.example.com&allow_http=true", True),
    ],
)
def test_plain_http_endpoint_is_allowed_only_on_loopback_or_with_allow_http(options, allowed):
    url = StoreUrl.parse(f"s3://bucket/git/?{options}")
    assert (url.location, url.allows_http) == ("s3://bucket/git", allowed)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("s3://id:hunter2@bucket", "come from the environment"),
        ("s3://id:hunter2/with+slash@bucket", "come from the environment"),
        ("s3://bucket?secret_access_key=hunter2", "come from the environment"),
        ("s3://bucket?endpoint=https://id:hunter2@example.com", "come from the environment"),
        ("s3://bucket?endpoint=http://s3.example.com", "allow_http=true"),
        ("s3://bucket?endpoint=s3.example.com:9000", "https://"),
        ("file://mnt/backup", "file:///FOLDER"),
        ("ftp://example.com/git", "s3://BUCKET"),
        ("s3://[", "s3://BUCKET"),
    ],
)
def test_invalid_url_error_gives_advice_and_leaks_no_secret(text, told):
    with pytest.raises(InvalidArgument, match=told) as refused:
        StoreUrl.parse(text)
    assert "hunter2" not in str(refused.value)
