"""A proxy that validates all traffic against the OpenAPI document, and damages it on request."""

import http.client
import json
import re
import socket
import sys
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jsonschema
from calls import MEDIA_TYPE, parse_calls, parse_outcomes

# The key of a call that only occupies a connection.
FILLER = "filler"

STREAMS = ("text/event-stream", "application/x-ndjson")


class Specification:
    """Checks bodies against `/openapi.json`. Unlike a client, it also rejects undeclared fields.

    Attributes:
        violations: A description of each body that has not matched its schema.
        unseen: The method, path and status of the responses that have not occurred.
    """

    def __init__(self, document):
        self.document, self.violations = document, []
        for schema in document["components"]["schemas"].values():
            if "properties" in schema:
                schema.setdefault("additionalProperties", False)
        self.unseen = {
            (method, path.removesuffix("{key}"), status)
            for path, operations in document["paths"].items()
            for method, operation in operations.items()
            for status in operation["responses"].keys() - {"default"}
        }

    def operation(self, method, url):
        path = urllib.parse.urlsplit(url).path
        for template, operations in self.document["paths"].items():
            if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", template.replace("{key}", ".+")), path):
                return template.removesuffix("{key}"), operations[method.lower()]
        raise KeyError(path)

    def check(self, what, schema, body):
        root = {"components": self.document["components"], **schema}
        errors = jsonschema.Draft202012Validator(root).iter_errors(json.loads(body))
        if error := jsonschema.exceptions.best_match(errors):
            self.violations.append(f"{what}: {error.json_path}: {error.message[:300]}")

    def check_exchange(self, method, url, request, status, media_type, body):
        """Checks a request, and its response or one item of its stream."""
        template, operation = self.operation(method, url)
        what = f"{method} {template} {status}"
        self.unseen.discard((method.lower(), template, str(status)))
        accepted = operation.get("requestBody", {}).get("content", {}).get("application/json")
        if accepted and status < 400:
            self.check(f"the request of {what}", accepted["schema"], request)
        is_problem = status >= 400 or media_type in STREAMS and b'"urn:atoll:' in body[:20]
        content = operation["responses"]["default" if is_problem else str(status)].get("content")
        if is_problem:
            self.check(what, content["application/problem+json"]["schema"], body)
            declared = self.document["components"]["schemas"]["Problem"]["x-problems"]
            if (title := json.loads(body)["title"]) not in [it["title"] for it in declared]:
                self.violations.append(f"{what}: the problem `{title}` is not declared")
        elif media_type in STREAMS:
            self.check(what, content[media_type]["x-item-schema"], body)
        elif media_type == "application/json":
            self.check(what, (content.get(media_type) or content["application/*"])["schema"], body)

    def check_call(self, batch_url, call, document):
        """Checks a call and its outcome like a request of its own."""
        url = f"{batch_url.partition('?')[0].removesuffix('many')}{call.target}"
        if "schema" in document or "status" in document:
            status, body = document.get("status", 200), json.dumps(document)
            self.check_exchange(call.method, url, call.body, status, "application/json", body)
        elif "receipt" in document:  # a read whose values follow as bytes
            receipt = json.dumps(document["receipt"])
            self.check("a call", {"$ref": "#/components/schemas/Receipt"}, receipt)


class Exchange(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        calls = parse_calls(body) if self.headers.get("Content-Type") == MEDIA_TYPE else []
        fault = self.server.next_fault(self.path, calls)
        if isinstance(fault, dict):
            return self.reply(fault["status"], fault["body"].encode(), {})
        if fault == "hang":
            return self.rfile.read()  # until the client disconnects
        gateway = http.client.HTTPConnection(urllib.parse.urlsplit(self.server.target).netloc)
        gateway.request(self.command, self.path, body or None, dict(self.headers))
        response = gateway.getresponse()
        media_type = response.headers.get_content_type()
        headers = {name: text for name, text in response.getheaders() if "atoll" in name}
        headers["Content-Type"] = media_type

        def check(content):
            arguments = self.command, self.path, body, response.status, media_type, content
            self.server.specification.check_exchange(*arguments)

        def check_outcomes(content):
            for index, document, _ in parse_outcomes(content):
                self.server.specification.check_call(self.path, calls[index], document)

        check_body = check_outcomes if media_type == MEDIA_TYPE else check
        if media_type in STREAMS:
            self.relay(response, headers, check, fault)
        elif check_body(content := response.read()) or fault == "lose":
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)
        elif fault == "withhold":
            self.rfile.read()  # until the client disconnects
        elif media_type == MEDIA_TYPE:
            self.pass_outcomes(calls, content, headers, fault)
        else:
            self.reply(response.status, content, headers)
        gateway.close()

    do_PUT = do_POST = do_DELETE = do_GET

    def relay(self, response, headers, check, fault):
        """Passes a stream on. The fault `cut` ends it in the middle of its second event."""
        self.reply(200, None, {**headers, "Connection": "close"})
        has_event = False
        for line in response:
            if line.startswith((b"data:", b"{")):
                check(line.removeprefix(b"data:").strip())
                has_event = True
            self.wfile.write(line)
            if fault == "cut" and has_event and line == b"\n":
                return self.wfile.write(b'id: 999999\ndata: {"schema":"atoll.truncated"}\n')

    def pass_outcomes(self, calls, content, headers, fault):
        """Passes the outcomes on. The fault `cut` ends them in the middle of the second one."""
        proxy, outcomes = self.server, parse_outcomes(content)
        proxy.batches.append({call.key for call in calls})
        # A heartbeat precedes each outcome.
        length = str(len(content) + len(outcomes))
        self.reply(200, None, {**headers, "Content-Length": length})
        if fault == "cut":
            self.close_connection = True
            return self.wfile.write(b" " + content[: len(outcomes[0].encoded) + 20])
        while outcomes:
            with proxy.changed:
                is_ready = lambda outcome: calls[outcome.index].key not in proxy.hold
                proxy.changed.wait_for(lambda: any(map(is_ready, outcomes)))
                ready = next(filter(is_ready, outcomes))
            outcomes.remove(ready)
            self.wfile.write(b" " + ready.encoded)

    def reply(self, status, body, headers):
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        if body is not None:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body or b"")

    def log_message(self, *_arguments):
        pass


class Proxy(ThreadingHTTPServer):
    """Forwards requests to `target`.

    Attributes:
        faults: What to do with the next requests: `lose` or `withhold` the response, `cut` the
            stream, `hang`, `pass`, or answer with a `status` and a `body`. Discoveries and
            preparations are not affected.
        hold: The keys whose outcomes stay in the proxy, unlike the others of their batches.
        batches: The keys of each batch whose outcomes have arrived.
    """

    request_queue_size = 128

    def __init__(self, target, specification):
        super().__init__(("127.0.0.1", 0), Exchange)
        self.target, self.specification, self.faults = target, specification, []
        self.hold, self.batches, self.changed = set(), [], threading.Condition()
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def hold_only(self, keys):
        with self.changed:
            self.hold = set(keys)
            self.changed.notify_all()

    def next_fault(self, path, calls):
        is_exempt = path.startswith("/v1/gateways") or any(
            call.target.startswith("prepare/") or call.key == FILLER for call in calls
        )
        return self.faults.pop(0) if self.faults and not is_exempt else "pass"

    def handle_error(self, request, address):
        if not isinstance(sys.exc_info()[1], OSError):  # Clients disconnect on purpose.
            self.specification.violations.append(repr(sys.exc_info()[1]))
