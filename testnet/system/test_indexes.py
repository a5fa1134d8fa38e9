#!/usr/bin/env python3
"""Loads the Unicode character database, indexes it, and compares random queries with SQLite.

Usage: [SEED=NUMBER] .ci/indexes PATH-TO-ATOLL

The indexes are added to existing data. Half of the queries run after one node has missed some
changes and another has stopped, so that every quorum contains a replica that is being repaired.
"""

import base64
import json
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from fractions import Fraction
from pathlib import Path

DATABASE = Path("/usr/share/unicode/UnicodeData.txt")  # Debian's package unicode-data
QUERIES = 1000
TYPES = {"string": ["text"], "number": ["integer", "real"], "boolean": ["true", "false"]}
INDEXES = {
    "name": [("/name", "string")],
    "character": [("/character", "string")],
    "value": [("/numeric/value", "number")],
    "category": [("/category", "string"), ("/code", "number")],
    "direction": [("/bidi/class", "string"), ("/bidi/mirrored", "boolean"), ("/name", "string")],
}


def read_documents():
    """Returns JSON texts by key. Some lack a field, have one of another type, or are not JSON."""
    documents = {}
    for line in DATABASE.read_text().splitlines():
        code, name, category, _, bidi, _, _, _, value, mirrored, *_ = line.split(";")
        document = {"code": int(code, 16), "name": None if name[0] == "<" else name}
        document |= {"category": category, "bidi": {"class": bidi, "mirrored": mirrored == "Y"}}
        # SQLite cuts a string at a NUL, and UTF-8 has no surrogates.
        if document["code"] and category != "Cs":
            document["character"] = chr(document["code"])
        if value:
            document["numeric"] = {"value": float(Fraction(value))}
        text = json.dumps(document, ensure_ascii=document["code"] % 2 == 0)
        documents[f"U+{code}"] = line if category == "Zs" else text
    return documents


class Reference:
    """The same documents in SQLite, which extracts and orders the fields itself."""

    def __init__(self, documents):
        self.db = sqlite3.connect(":memory:")
        self.db.execute("CREATE TABLE documents (key TEXT, json TEXT)")
        self.db.executemany("INSERT INTO documents VALUES (?, ?)", documents.items())
        self.db.execute("DELETE FROM documents WHERE NOT json_valid(json)")
        self.tuples = {}
        for name, parts in INDEXES.items():
            paths = [(f"json, '${pointer.replace('/', '.')}'", kind) for pointer, kind in parts]
            columns = ", ".join(f"json_extract({path}) p{at}" for at, (path, _) in enumerate(paths))
            types = [f"json_type({path}) IN ({str(TYPES[kind])[1:-1]})" for path, kind in paths]
            selection = f"SELECT {columns}, key, json FROM documents WHERE {' AND '.join(types)}"
            self.db.execute(f"CREATE TABLE by_{name} AS {selection}")
            self.tuples[name] = self.db.execute(f"SELECT * FROM by_{name}").fetchall()

    def find(self, name, equal, bounds, reverse):
        part = f"p{len(equal)}"
        tests = {"from": f"{part} >= ?", "to": f"{part} < ?", "prefix": f"instr({part}, ?) = 1"}
        where = ["1", *(f"p{at} = ?" for at in range(len(equal))), *map(tests.get, bounds)]
        columns = [*(f"p{at}" for at in range(len(INDEXES[name]))), "key"]
        order = ", ".join(column + " DESC" * reverse for column in columns)
        query = f"SELECT key, json FROM by_{name} WHERE {' AND '.join(where)} ORDER BY {order}"
        return self.db.execute(query, [*equal, *bounds.values()]).fetchall()


class Cluster:
    def __init__(self, program, home):
        self.program, self.home = program, Path(home)
        self.env = {name: it for name, it in os.environ.items() if not name.startswith("ATOLL_")}
        self.env["ATOLL_HOME"] = home
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def run(self, command, stdin=None, check=True):
        arguments = [self.program, *command.split()]
        done = subprocess.run(arguments, env=self.env, input=stdin, capture_output=True, text=True)
        assert not (check and done.returncode), f"{command}: {done.returncode}\n{done.stderr}"
        return done

    def request(self, path, method="GET", body=None):
        url = (self.home / "testnets/dev/http/url").read_text().strip()
        headers = {"Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(f"{url}/v1/buckets/unicode/{path}", body, headers, method=method)
        with self.opener.open(request) as response:
            return json.load(response)

    def find(self, name, parameters, pages_max):
        """Returns the rows of the first pages, and whether the query has ended."""
        rows, page = [], []
        for _ in range(pages_max):
            reply = self.request(f"indexes/{name}?{urllib.parse.urlencode(parameters + page)}")
            assert reply["receipt"]["guarantee"] == "strict", reply["receipt"]
            rows += [(base64.b64decode(it["key_base64"]).decode(), it["text"]) for it in reply["rows"]]
            page = [("page", reply["next"])]
            if reply["next"] is None:
                break
        return rows, reply["next"] is None


def check_query(cluster, reference, rng):
    """Compares one random query, and returns the number of rows."""
    name = rng.choice(list(INDEXES))
    kinds = [kind for _, kind in INDEXES[name]]
    sample, other = (rng.choice(reference.tuples[name]) for _ in range(2))
    equal, bounds = sample[: rng.randint(0, len(kinds))], {}
    if (at := len(equal)) < len(kinds):
        bounds = dict(zip(["from", "to"], sorted([sample[at], other[at]])))
        bounds.pop(rng.choice(["from", "to", None]), None)
        if kinds[at] == "string" and rng.random() < 0.5:
            bounds = {"prefix": sample[at][: rng.randint(1, len(sample[at]))]}
    spell = lambda value, kind: json.dumps(bool(value)) if kind == "boolean" else value
    parameters = [("eq", spell(*pair)) for pair in zip(equal, kinds)]
    parameters += [(bound, spell(value, kinds[at])) for bound, value in bounds.items()]
    reverse, limit = rng.random() < 0.5, rng.choice([1, 7, 50, 300])
    parameters += [("reverse", json.dumps(reverse)), ("limit", limit), ("compact", "true")]
    parameters += [("r", "quorum"), ("strict", "true"), ("repair", "none"), ("timeout", "20s")]
    rows, has_ended = cluster.find(name, parameters, pages_max=4)
    expected = reference.find(name, equal, bounds, reverse)
    assert rows == (expected if has_ended else expected[: len(rows)]), f"{name} {parameters}"
    assert has_ended or rows, f"{name} {parameters} has returned nothing"
    return len(rows)


def check(cluster, rng):
    documents = read_documents()
    cluster.run("testnet up --nodes 3 --base-port 17701 --allow-faults")
    cluster.token = cluster.run("serve token create indexes").stdout.strip()
    cluster.run("bucket create unicode --kind lww")
    lines = [{"schema": "atoll.export/v1", "bucket": "unicode", "kind": "lww"}]
    lines += [{"key": key, "lww": text} for key, text in documents.items()] + [{"end": True}]
    cluster.run("import - --timeout 20s", "\n".join(map(json.dumps, lines)) + "\n")
    for name, parts in INDEXES.items():
        cluster.run(f"bucket alter unicode --add-index {name}={','.join(map(':'.join, parts))}")
    cluster.run("bucket alter unicode --wait")
    reference = Reference(documents)
    rows = sum(check_query(cluster, reference, rng) for _ in range(QUERIES // 2))
    whole, has_ended = cluster.find("name", [("limit", 1000), ("compact", "true"), ("strict", "true")], 1000)
    assert has_ended and whole == reference.find("name", [], {}, False)

    cluster.run("testnet fault add isolate n3")
    keys = list(documents)
    for key in rng.sample(keys, 1000):
        path = f"keys/{urllib.parse.quote(key)}?strict&via=n1&timeout=20s"
        if rng.random() < 0.3:
            cluster.request(path, "DELETE")
            del documents[key]
        else:
            documents[key] = documents.get(rng.choice(keys), "not JSON")
            cluster.request(path, "PUT", documents[key].encode())
    # n1 has the hints for n3. Anti-entropy repairs n3 while the queries run.
    cluster.run("testnet kill n1")
    cluster.run("testnet heal")
    deadline = time.monotonic() + 60
    while cluster.run("find name --bucket unicode --limit 1 --strict --repair none", check=False).returncode:
        assert time.monotonic() < deadline, "n2 and n3 do not form a quorum"
    reference = Reference(documents)
    rows += sum(check_query(cluster, reference, rng) for _ in range(QUERIES // 2))
    print(f"{QUERIES} queries of {len(keys)} documents returned the same {rows} rows as SQLite")


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
    print(f"seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="atoll-indexes-") as home:
        cluster = Cluster(Path(sys.argv[1]).resolve(strict=True), home)
        try:
            check(cluster, random.Random(seed))
        finally:
            cluster.run("testnet down --all", check=False)


if __name__ == "__main__":
    main()
