"""The binary body of `many`, as docs/develop/http.md specifies it."""

import base64
import json
import struct
import urllib.parse
from typing import NamedTuple

MEDIA_TYPE = "application/vnd.atoll.calls"


class Call(NamedTuple):
    method: str
    target: str
    body: bytes

    @property
    def key(self):
        [key64] = urllib.parse.parse_qs(self.target.partition("?")[2])["key64"]
        return base64.urlsafe_b64decode(key64 + "==").decode("latin-1")


class Outcome(NamedTuple):
    index: int
    document: dict
    encoded: bytes


def parse_calls(body):
    calls = []
    while body:
        head_bytes, body_bytes = struct.unpack_from(">II", body)
        end = 8 + head_bytes + body_bytes
        method, target = body[8 : 8 + head_bytes].decode().splitlines()[0].split(" ")
        calls.append(Call(method, target, body[8 + head_bytes : end]))
        body = body[end:]
    return calls


def parse_outcomes(body):
    outcomes = []
    while body := body.lstrip(b" "):
        index, header_bytes, document_bytes, value_bytes = struct.unpack_from(">IIII", body)
        start, end = 16 + header_bytes, 16 + header_bytes + document_bytes + value_bytes
        outcomes.append(Outcome(index, json.loads(body[start : end - value_bytes]), body[:end]))
        body = body[end:]
    return outcomes
