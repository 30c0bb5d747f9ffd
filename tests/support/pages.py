"""A visitor of the web pages without a real browser: it keeps cookies and follows no redirect."""

import html
import http.client
import re
from typing import Self
from urllib.parse import urlencode

from support.waiting import PATIENCE_S


class Shown:
    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        self.body = response.read()
        self.text = self.body.decode("utf-8", "replace")

    def words(self) -> str:
        """The page's text on one line."""
        return " ".join(html.unescape(re.sub(r"<[^>]*>", "", self.text)).split())

    def link(self, label: str) -> str:
        """The URL of the first link with this text, without its fragment."""
        for url, inner in re.findall(r'(?s)<a [^>]*?href="([^"#]*)[^>]*>(.*?)</a>', self.text):
            if re.sub(r"<[^>]*>", "", inner).strip() == label:
                return html.unescape(url)
        raise AssertionError(f"no link {label!r} in: {self.words()}")

    def links(self) -> list[str]:
        return [html.unescape(url) for url in re.findall(r'<a [^>]*?href="([^"]*)"', self.text)]


class Browser:
    def __init__(self, address: str) -> None:
        self.address = address
        self.cookies: dict[str, str] = {}

    def get(
        self,
        target: str,
        headers: dict[str, str] | None = None,
        method: str = "GET",
        body: str | None = None,
    ) -> Shown:
        own = {"Accept": "text/html,application/xhtml+xml,*/*"}
        if self.cookies:
            own["Cookie"] = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        connection = http.client.HTTPConnection(self.address, timeout=PATIENCE_S)
        try:
            connection.request(method, target, body, {**own, **(headers or {})})
            shown = Shown(connection.getresponse())
        finally:
            connection.close()
        for cookie in shown.headers.get_all("Set-Cookie", []):
            name, _, self.cookies[name] = cookie.partition(";")[0].partition("=")
            if "Max-Age=0" in cookie:
                del self.cookies[name]
        return shown

    def post(self, target: str, headers: dict[str, str] | None = None, **form: str) -> Shown:
        kind = {"Content-Type": "application/x-www-form-urlencoded"}
        return self.get(target, {**kind, **(headers or {})}, "POST", urlencode(form))

    def sign_in(self, token: str) -> Self:
        shown = self.post("/-/sign-in", token=token)
        assert shown.status == 303, shown.text
        return self
