"""Reads and writes through the HTTP API, to prepare and to verify what the console shows."""

import base64
import json
import urllib.request
from datetime import datetime

from browser import Browser

from commands import atoll


class Api:
    """Accesses one bucket with the browser's session."""

    def __init__(self, browser: Browser, bucket: str, kind: str = "register", *flags: str):
        atoll("bucket", "create", bucket, "--kind", kind, *flags)
        [cookie] = browser.request("/cookie")
        self.bucket = bucket
        self.url = f"{browser.execute('return location.origin')}/v1/buckets/{bucket}"
        self.headers = {"authorization": f"Bearer {cookie['value']}", "accept": "application/json"}

    def request(self, method: str, path: str, body: bytes | None = None) -> dict:
        request = urllib.request.Request(self.url + path, body, self.headers, method=method)
        with urllib.request.urlopen(request) as response:
            return json.load(response)

    @staticmethod
    def path(key: bytes) -> str:
        return f"/keys/?key64={base64.urlsafe_b64encode(key).decode().rstrip('=')}"

    def get(self, key: bytes) -> dict:
        return self.request("GET", self.path(key))

    def put(self, key: bytes, value: bytes, query: str = "") -> None:
        self.request("PUT", self.path(key) + query, value)

    def post(self, key: bytes, operation: dict, query: str = "") -> None:
        self.request("POST", self.path(key) + query, json.dumps(operation).encode())

    def values(self, key: bytes) -> list[bytes]:
        read = self.get(key)
        versions = read.get("values", [read] if "base64" in read else [])
        return sorted(base64.b64decode(version["base64"]) for version in versions)

    def expiry(self, key: bytes) -> float | None:
        read = self.get(key)
        [version] = read.get("values", [read])
        text = version.get("expires")
        return text and datetime.fromisoformat(text).timestamp()
