"""HTTP requests to loopback, with full control over the headers and without proxies or redirects."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection, HTTPMessage


def get(port: int, path: str, method: str = "GET", **headers: str) -> tuple[int, HTTPMessage, str]:
    """Return the status, the headers and the body of the response."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()
