"""The initial inputs and the dictionaries of the fuzzer."""

import re
import shlex

# Method, path below /v1/buckets/, additional header, body.
HTTP_REQUESTS = [
    ("GET", "default/keys/k?r=1&strict=true&timeout=1s", "Accept: application/json", ""),
    ("GET", "default/keys/?key64=Li4&trace=true", 'If-None-Match: W/"7"', ""),
    ("HEAD", "default/keys/a%2Fb", "Atoll-Session: new", ""),
    ("PUT", "default/keys/k?w=all", "Atoll-Context: none", "value"),
    ("PUT", "lww/keys/k?ttl=1h", "Expect: 100-continue", "value"),
    ("PUT", "strong/keys/k?if-value=a&token=1", 'If-Match: "1"', "7"),
    ("PUT", "strong/keys/n", "Idempotency-Key: 3f2c1a9e-7b4d-4e8a-9c61-0d5b2e7f8a13", "7"),
    ("DELETE", "strong/keys/k", "If-None-Match: *", ""),
    ("POST", "counter/keys/k", "Prefer: return=representation", '{"increment":5}'),
    ("POST", "counter/keys/k", "", '{"increment":{"session":"1f0a","sequence":3,"total":12}}'),
    ("POST", "set/keys/k", "", '{"add":["a",{"base64":"/w=="}]}'),
    ("POST", "flag/keys/k", "", '{"enable":true}'),
    ("POST", "max/keys/k", "", '{"raise":9}'),
    ("POST", "map/keys/k", "", '{"update":[{"field":"f","kind":"counter","increment":1}]}'),
    ("GET", "default/keys?prefix=k&limit=2", "Accept: application/x-ndjson", ""),
    ("POST", "default/many", "", '{"change":[{"key":"a","put":"b"}],"get":["a","k"]}'),
    ("POST", "strong/tx", "", '{"changes":[{"key":"a","increment":1,"if-at-least":0},'
                              '{"key":"b","put":"c","if-revision":0}]}'),
    ("POST", "strong/tx", "", '{"changes":[{"key":"a","increment":1},'
                              '{"bucket":"rows","key":"k","sort":"a","if-absent":true}]}'),
    ("POST", "strong/snapshot", "", '{"keys":[{"key":"a"},{"bucket":"strong","key":"b"}]}'),
    ("PUT", "rows/keys/k?sort=a", "", "value"),
    ("GET", "rows/keys/k?sort64=AAE", "Atoll-Session: new", ""),
    ("GET", "rows/rows/k?from=a&to=%ff&reverse&limit=2&by=value&keys-only", "", ""),
    ("GET", "rows/rows/k?prefix=a&count=true&snapshot=false&page=AAAAAAAAAABh", "", ""),
    ("DELETE", "rows/rows/k?to=b&all=false", "", ""),
    ("POST", "rows/rows/k?ttl=1h", "", '{"change":[{"sort":"a","put":"b","context":"none"},'
                                       '{"sort":{"base64":"AA=="},"delete":true}]}'),
    ("POST", "rows/many", "", '{"change":[{"key":"k","sort":"","put":"b"}],'
                              '"get":[{"key":"k","sort":"a"}]}'),
    ("GET", "strong/watch/k?since=1", "Last-Event-ID: 1", ""),
    ("POST", "strong/locks/k?ttl=1s&wait=0s&holder=me", "", ""),
    ("PUT", "strong/locks/k?token=1000000000000001001", "", ""),
    ("DELETE", "strong/locks/k?token=1000000000000001001", "", ""),
    ("GET", "logs/changes?cursor=aGk&prefix=k&part=1/2&from-now", "Last-Event-ID: aGk", ""),
    ("GET", "logs/changes?key=k&limit=2", "", ""),
    ("POST", "logs/logs/k", "", "entry"),
    ("GET", "logs/logs/k?after=0&limit=2", "Accept: text/event-stream", ""),
    ("DELETE", "logs/logs/k?before=2", "", ""),
]
# The head and the body of each call of a binary batch. Each is shorter than 128 bytes, so that its
# length is an ASCII character.
CALLS = [
    ("GET keys/?key64=aw&r=1\nAtoll-Session: new", ""),
    ("GET keys/?key64=aw&trace", ""),
    ("PUT keys/?key64=aw&ttl=1h\nIdempotency-Key: 7\nAtoll-Attempt: AQ", "value"),
    ("PUT keys/?key64=bg\nIf-None-Match: *\nIdempotency-Key: 8\nAtoll-Retry: AQ", "7"),
    ("POST keys/?key64=bg\nPrefer: return=representation", '{"increment":5}'),
    ("POST prepare/?key64=bg", '{"increment":5}'),
    ("DELETE keys/?key64=aw&sort=a\nAtoll-Context: none", ""),
]
CALLS_HEADER = "Content-Type: application/vnd.atoll.calls"
ENCODED_CALLS = [f"\0\0\0{len(head):c}\0\0\0{len(body):c}{head}{body}" for head, body in CALLS]
HTTP_REQUESTS += [
    ("POST", "default/many", CALLS_HEADER, body) for body in [*ENCODED_CALLS, "".join(ENCODED_CALLS)]
]
HTTP_PATHS = """
    /v1/buckets /v1/buckets/map /v1/status /v1/ring /v1/explain/default/k /metrics /readyz
    /openapi.json /ui/ http://localhost/livez
""".split()

# Pipelines, with a semicolon between commands.
REDIS_PIPELINES = [
    "HELLO 3 SETNAME me; CLIENT INFO; COMMAND GETKEYS MSET a b; CONFIG GET *; INFO; RESET",
    "SET s v NX PX 100 GET; GETEX s EXAT 4000000000; APPEND s w; GETRANGE s 0 -1; PTTL s",
    "MSET a 1 b 2; INCRBY a 5; INCRBYFLOAT b 1.5; SETRANGE a 2 x; SETBIT b 9 1; BITCOUNT b 0 1",
    "HSET h f 1; HINCRBY h f 2; HRANDFIELD h -2 WITHVALUES; HSCAN h 0 MATCH f* COUNT 5",
    "SADD t a b; SRANDMEMBER t -3; SINTERCARD 1 t LIMIT 1; SUNIONSTORE u t; SPOP t 1",
    "ZADD z GT CH 1.5 a inf b; ZRANGE z (1 +inf BYSCORE LIMIT 0 1 WITHSCORES; ZPOPMIN z 1",
    "ZADD z 0 c; ZRANGEBYLEX z [a +; ZUNIONSTORE y 2 z t WEIGHTS 1 2 AGGREGATE MAX",
    "WATCH a; MULTI; INCR a; EXPIRE a 10 GT; RENAME a c; EXEC; DEL c; SCAN 0 MATCH [a-c]?*",
    "ATOLL.USE r 1 timeout 1s; ATOLL.WITH w 1 SET s v; ATOLL.RECEIPT; WAIT 1 0",
    """EVAL "return {redis.call('incr',KEYS[1]),redis.pcall('x'),ARGV[1]+1.5}" 1 n 2""",
    """EVAL "return cjson.encode(cjson.decode(ARGV[1]))" 0 '{"a":[1,null]}'""",
    """EVAL "return cmsgpack.unpack(cmsgpack.pack({1,a=bit.tohex(2,-4)}))" 0""",
    """EVAL "return {struct.unpack('>I2sc0',struct.pack('>I2sd',1,'a',2))}" 0""",
    """EVAL "return (ARGV[1]):rep(3):gsub('(%a+)%b()[^x]-','%1')" 0 a()""",
    """SCRIPT LOAD "return 1"; EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0""",
]

BOUNDARY_VALUES = """
    0 -1 255 65536 2147483647 4294967296 9223372036854775807 -9223372036854775808
    18446744073709551615 1e308 nan -inf 584554531y 1ns %00 %ff // .. null [] {}
""".split()


def http_inputs():
    def request(method, path, header="", body=""):
        headers = ["Host: localhost", "Authorization: Bearer $TOKEN", header]
        if "chunked" not in header:
            headers.append("Content-Length: $LENGTH")
        return "\r\n".join([f"{method} {path} HTTP/1.1", *filter(None, headers), "", body])

    inputs = [request("GET", path) for path in HTTP_PATHS]
    for method, path, *rest in HTTP_REQUESTS:
        bucket, _, resource = path.partition("/")
        # Random mutations rarely produce another valid bucket name or an empty one.
        for name in (bucket, "strong", "map", ""):
            inputs.append(request(method, f"/v1/buckets/{name}/{resource}", *rest))
    chunks = "1;a=b\r\nv\r\n0\r\nTrailer: c\r\n\r\n"
    return [*inputs, request("PUT", "/v1/buckets/lww/keys/k", "Transfer-Encoding: chunked", chunks)]


def redis_inputs():
    """Returns each pipeline for two databases, both as inline commands and as arrays."""

    def array(command):
        parts = shlex.split(command)
        return f"*{len(parts)}\r\n" + "".join(f"${len(part)}\r\n{part}\r\n" for part in parts)

    return [
        f"AUTH $TOKEN\r\nSELECT {database}\r\n" + "".join(map(encode, pipeline.split("; ")))
        for pipeline in REDIS_PIPELINES
        for database in (0, 1)
        for encode in (array, "{}\r\n".format)
    ]


def dictionary(manual):
    """Returns a libFuzzer dictionary of boundary values and the identifiers in a manual."""
    terms = re.findall(r"\b[A-Z]{2,}\b", manual) + re.findall(r"`([\w.-]+)`", manual)
    return "".join(f'"{term}"\n' for term in sorted({*terms, *BOUNDARY_VALUES}))
