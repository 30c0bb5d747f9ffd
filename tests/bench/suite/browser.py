"""An HTTPS client that keeps its connection and its cookies, as a browser does."""

import urllib3

from bench.raw_fetch import WrongAnswer

_PATIENCE_S = 180


class Browser:
    """`headers` go with each request."""

    def __init__(self, origin, certificate, authorization=None):
        self._pool = urllib3.connection_from_url(origin, ca_certs=str(certificate))
        self._cookies = {}
        self.headers = {"Accept-Encoding": "gzip"}
        if authorization:
            self.headers["Authorization"] = authorization

    def request(self, path, method="GET", json=None):
        """Returns the body. Raises WrongAnswer unless the status is 200."""
        answer = self._pool.request(
            method, path, json=json, headers=self.headers, timeout=_PATIENCE_S, retries=False
        )
        if answer.status != 200:
            raise WrongAnswer(f"{path}: {answer.status} {answer.data[:200]!r}")

        for cookie in answer.headers.getlist("Set-Cookie"):
            pair = cookie.partition(";")[0]
            self._cookies[pair.partition("=")[0]] = pair
            self.headers["Cookie"] = "; ".join(self._cookies.values())
        return answer.data
