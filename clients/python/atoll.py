"""Atoll from Python: an eventually consistent store, asked through its HTTP door.

    from atoll import Atoll

    carts = Atoll.from_environment().bucket("default")   # eval "$(atoll testnet env)"
    carts.put("cart", "apples")
    print(carts.get("cart").value)                       # b'apples'

Only the standard library is needed. A request that fails because of the cluster is repeated until it has worked or
its time is over. Repetitions count once: they share the number of the change. What fails in the end is a `Problem`,
which says what was left behind.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import random
import re
import threading
import time
import urllib.parse
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Union

__all__ = ["Atoll", "Bucket", "Problem", "Read", "Siblings"]

Text = Union[str, bytes]


class Problem(Exception):
    """What the cluster has refused. `effect` is what a change left behind: `not applied`, `applied on 2`, `unknown`."""

    def __init__(self, status: int, document: dict[str, Any]) -> None:
        super().__init__(f"{document.get('title')}: {document.get('detail')}")
        self.status, self.document = status, document
        self.effect: str = document.get("effect", "unknown")


class Siblings(Exception):
    """Several values were written without knowledge of each other. Put one in their place, with what was read."""


@dataclass(frozen=True)
class Read:
    """What there is under a key: no value, one, or siblings. Hand it to `put` or `delete` to replace exactly this."""

    values: list[bytes]
    context: str | None
    revision: int | None = None  # of a strong key

    @property
    def value(self) -> bytes | None:
        """The one value, or None."""
        if len(self.values) > 1:
            raise Siblings(f"{len(self.values)} values: merge them, and put the result with `seen=`")
        return self.values[0] if self.values else None


class Atoll:
    """A cluster. Threads may share it; its connections are kept open until `close`."""

    def __init__(self, url: str, token: str, patience: float = 10.0) -> None:
        """`patience` is how many seconds a request is repeated for."""
        self._url, self._token, self._patience = urllib.parse.urlsplit(url), token, patience
        self._idle: list[http.client.HTTPConnection] = []

    @classmethod
    def from_environment(cls) -> Atoll:
        """The testnet of this shell: ATOLL_HTTP, and the token in the file ATOLL_CURL."""
        with open(os.environ["ATOLL_CURL"], encoding="utf-8") as file:
            token = re.search(r"Bearer ([\w-]+)", file.read())
        if token is None:
            raise ValueError("there is no token in the file ATOLL_CURL")
        return cls(os.environ["ATOLL_HTTP"], token[1])

    def bucket(self, name: str, **options: object) -> Bucket:
        """A bucket; `options` are those of each request, such as `r=1`, `w="all"`, `strict=True`."""
        return Bucket(self, name, options)

    def ask(
        self, method: str, path: str, headers: dict[str, str], body: bytes = b""
    ) -> tuple[http.client.HTTPMessage, bytes]:
        """Sends a request until it has worked, and gives the headers and the body of the answer."""
        headers = {"Authorization": f"Bearer {self._token}", **headers}
        deadline, pause, is_unclear = time.monotonic() + self._patience, 0.02, False
        while True:
            failure: Exception
            try:
                response, answer = self._send(method, path, headers, body)
                if response.status < 400:
                    return response.headers, answer
                failure = problem = Problem(response.status, json.loads(answer or b"{}"))
                is_unclear = is_unclear or problem.effect != "not applied"
                if method == "GET":  # also the read before a change
                    problem.effect = "not applied"
                elif is_unclear:  # an earlier attempt may have left more behind than the last one says
                    problem.effect = "unknown"
                if response.status not in (429, 502, 503, 504):
                    raise failure
            except (OSError, http.client.HTTPException) as error:
                failure, is_unclear = error, True
            if time.monotonic() + pause > deadline:
                raise failure
            time.sleep(pause * random.uniform(0.5, 1.0))
            pause = min(pause * 2, 1.0)

    def close(self) -> None:
        """Closes the connections that nobody uses."""
        while self._idle:
            self._idle.pop().close()

    def _send(
        self, method: str, path: str, headers: dict[str, str], body: bytes
    ) -> tuple[http.client.HTTPResponse, bytes]:
        try:
            connection = self._idle.pop()
        except IndexError:
            is_secure = self._url.scheme == "https"
            kind = http.client.HTTPSConnection if is_secure else http.client.HTTPConnection
            connection = kind(self._url.netloc, timeout=self._patience)
        try:
            connection.request(method, path, body or None, headers)
            response = connection.getresponse()
            answer = response.read()
        except BaseException:
            connection.close()
            self.close()  # the others are as old
            raise
        self._idle.append(connection)
        return response, answer


class Bucket:
    """A bucket, and the choices for requests about its keys."""

    def __init__(
        self, atoll: Atoll, name: str, options: dict[str, object], seen: dict[str, str] | None = None
    ) -> None:
        self._atoll, self._name, self._options, self._seen = atoll, name, options, seen
        self._path = f"/v1/buckets/{urllib.parse.quote(name, safe='')}/keys/"
        self._counting, self._lock = uuid.uuid4().hex, threading.Lock()
        self._totals: dict[str, tuple[int, int]] = {}

    def session(self) -> Bucket:
        """The same bucket for one who does one thing after the other: each answer knows what the ones before
        have shown and done. It remembers some bytes of each key."""
        return Bucket(self._atoll, self._name, self._options, {})

    def get(self, key: Text) -> Read:
        """All values of a key that holds bytes."""
        document = self._document(key)
        values = document.get("values", [document] if "base64" in document else [])
        revision = int(document["revision"]) if "revision" in document else None
        return Read([base64.b64decode(value["base64"]) for value in values], document.get("context"), revision)

    def put(self, key: Text, value: Text, seen: Read | None = None) -> None:
        """Stores a value in place of what was `seen`, or of what is there now. A strong key that has changed
        since it was `seen` refuses it, with status 412."""
        self._change("PUT", key, value.encode() if isinstance(value, str) else value, seen)

    def delete(self, key: Text, seen: Read | None = None) -> None:
        """Deletes what was `seen`, or what is there now."""
        self._change("DELETE", key, b"", seen)

    def count(self, key: Text) -> int:
        """What a counter stands at, or a strong key that holds a number."""
        document = self._document(key)
        return int(base64.b64decode(document["base64"]) if "base64" in document else document.get("value", 0))

    def increment(self, key: Text, by: int = 1) -> None:
        """Adds to a counter, once. If it ends `unknown` do not repeat it: the next increment makes it certain.
        Not so of a strong key: read that to know."""
        if self._is_strong:
            self._change("POST", key, json.dumps({"increment": str(by)}).encode(), None)
            return
        with self._lock:  # a counter hears the running total of this object, and the newest one is what counts
            target = self._target(key)
            sequence, total = self._totals.get(target, (0, 0))
            self._totals[target] = (sequence + 1, total + by)
            counted = {"session": self._counting, "sequence": sequence + 1, "total": str(total + by)}
            try:
                self._operate(key, {"increment": counted})
            except Problem as problem:
                if problem.effect == "not applied":
                    self._totals[target] = (sequence + 1, total)
                raise

    def members(self, key: Text) -> set[bytes]:
        """The elements of a set."""
        return {base64.b64decode(element["base64"]) for element in self._document(key).get("elements", [])}

    def add(self, key: Text, *elements: Text) -> None:
        """Puts elements into a set."""
        self._operate(key, {"add": [_in_json(element) for element in elements]})

    def remove(self, key: Text, *elements: Text) -> None:
        """Takes elements out of a set, as far as they were seen."""
        self._operate(key, {"remove": [_in_json(element) for element in elements]})

    def keys(self, prefix: Text = b"") -> Iterator[bytes]:
        """All keys that have a value, by a full scan, in no order."""
        page: str | None = None
        while True:
            query = {**self._options, "prefix": prefix, **({"page": page} if page else {})}
            _, body = self._atoll.ask("GET", f"{self._path[:-1]}?{_query(query)}", {})
            document = json.loads(body)
            yield from (base64.b64decode(key["base64"]) for key in document["keys"])
            page = document["next"]
            if page is None:
                return

    @cached_property
    def _is_strong(self) -> bool:
        for bucket in json.loads(self._atoll.ask("GET", "/v1/buckets", {})[1])["buckets"]:
            if self._name in (bucket["name"], bucket["reach"]):
                return bool(bucket["kind"] == "strong")
        return bool(self._document("any")["kind"] == "strong")  # the door says what is wrong with the name

    def _document(self, key: Text) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self._ask("GET", key, {"Accept": "application/json"}))
        return document

    def _operate(self, key: Text, operation: dict[str, object]) -> None:
        self._ask("POST", key, {}, json.dumps(operation).encode())

    def _change(self, method: str, key: Text, value: bytes, seen: Read | None) -> None:
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        if seen is not None and seen.revision is not None:
            headers["If-Match"] = f'"{seen.revision}"'
        if seen is None and self._is_strong:
            seen = self.get(key)  # its context tells the key that this number is none of those it has forgotten
        if seen is not None:
            headers["Atoll-Context"] = seen.context or "none"
        self._ask(method, key, headers, value)

    def _ask(self, method: str, key: Text, headers: dict[str, str], body: bytes = b"") -> bytes:
        target = self._target(key)
        if self._seen is not None:
            headers["Atoll-Session"] = self._seen.get(target, "new")
        answered, answer = self._atoll.ask(method, target, headers, body)
        if self._seen is not None and answered["Atoll-Session"]:
            self._seen[target] = answered["Atoll-Session"]
        return answer

    def _target(self, key: Text) -> str:
        """The key as base64url: parsers of URLs swallow some that stand in a path."""
        name = base64.urlsafe_b64encode(key.encode() if isinstance(key, str) else key).rstrip(b"=")
        return f"{self._path}?{_query({**self._options, 'key64': name})}"


def _query(options: dict[str, object]) -> str:
    words = {name: str(value).lower() if isinstance(value, bool) else value for name, value in options.items()}
    return urllib.parse.urlencode(words)


def _in_json(text: Text) -> object:
    return text if isinstance(text, str) else {"base64": base64.b64encode(text).decode()}
