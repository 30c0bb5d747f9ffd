"""The HTTP headers that forbid caching a response, as git's own server sends them."""

# http-backend.c, hdr_nocache().
NO_CACHE = {
    "Expires": "Fri, 01 Jan 1980 00:00:00 GMT",
    "Pragma": "no-cache",
    "Cache-Control": "no-cache, max-age=0, must-revalidate",
}
