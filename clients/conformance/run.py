"""Runs the cases against real clusters, with all drivers at once. See README.md.

Usage: run.py [--only TEXT] [--file NAME] DRIVER=COMMAND...
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import queue
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml
from proxy import FILLER, Proxy, Specification

from atoll.testing import Cluster

CASES = Path(__file__).parent / "cases"
PROGRAM = os.environ.get("ATOLL_BIN", "atoll")

# The limit on any step. It only ends a run that hangs.
STEP_SECONDS = 120

# The time for a driver to start the calls that it has been sent, which it does not report.
START_SECONDS = 1.5


class Mismatch(Exception):
    pass


def compare(expected, actual, path="result"):
    """Fails unless `actual` has everything in `expected`. Integers may be quoted."""
    if isinstance(expected, dict) and "one_of" in expected:
        is_equal = actual in expected["one_of"]
    elif isinstance(expected, dict) and "contains" in expected:
        is_equal = expected["contains"] in (actual or "")
    elif isinstance(expected, dict) and "length" in expected:
        is_equal = len(actual or []) == expected["length"]
    elif isinstance(expected, dict):
        for name, value in expected.items():
            compare(value, (actual or {}).get(name), f"{path}.{name}")
        return
    elif isinstance(expected, list):
        is_equal = len(actual or []) == len(expected)
        for index, pair in enumerate(zip(expected, actual or []) if is_equal else ()):
            compare(*pair, f"{path}[{index}]")
    else:
        is_equal = not actual if expected is None else str(actual) == str(expected)
    if not is_equal:
        raise Mismatch(f"{path} is {actual!r:.600}, not {expected!r:.300}")


class Testnet:
    """The cluster of one file, and the URLs and tokens that its cases can name."""

    def __init__(self, stack, settings):
        self.cluster = stack.enter_context(Cluster("--allow-faults", *settings["arguments"]))
        self.environment = {**os.environ, "ATOLL_HOME": self.cluster.state_dir}
        for name in ("ATOLL_CLUSTER", "ATOLL_TESTNET", "ATOLL_DATACENTER"):
            self.environment.pop(name, None)
        self.directory = Path(self.cluster.state_dir, "testnets/dev")
        unused = stack.enter_context(socket.socket())
        unused.bind(("127.0.0.1", 0))
        self.names = {
            "gateway": self.cluster.url,
            "closed": f"http://127.0.0.1:{unused.getsockname()[1]}",
            "token": self.cluster.token,
            "reader": self.atoll("serve token create reader --allow read").strip(),
        }
        if settings.get("embedded_gateways"):
            self.embed_gateways()
        if settings.get("tls_gateway"):
            self.start_tls_gateway(stack)

    def atoll(self, arguments):
        command = [PROGRAM, *shlex.split(arguments)]
        result = subprocess.run(command, env=self.environment, capture_output=True, text=True)
        if result.returncode != 0:
            raise Mismatch(f"atoll {arguments}: {result.stderr}")
        return result.stdout

    def embed_gateways(self):
        """Replaces the testnet's gateway with one in each node."""
        os.kill(int((self.directory / "http/pid").read_text().split()[0]), signal.SIGKILL)
        port = int(self.cluster.url.rpartition(":")[2])
        for number, config in enumerate(sorted(self.directory.glob("n*/node.toml")), 1):
            address = f"127.0.1.{number}:{port}"
            config.write_text(f'{config.read_text()}\nhttp = "{address}"\n')
            self.names[f"n{number}"] = f"http://{address}"
        self.atoll("testnet restart all")
        self.names["gateway"] = self.names["n1"]

    def start_tls_gateway(self, stack):
        request = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key "
            "-out tls.crt -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        )
        subprocess.run(request.split(), cwd=self.directory, check=True, capture_output=True)
        command = [
            PROGRAM,
            *"serve --http 127.0.0.1:0 --cert tls.crt --key tls.key -o plain".split(),
        ]
        pipes = {"stdout": subprocess.PIPE, "text": True}
        gateway = subprocess.Popen(command, cwd=self.directory, env=self.environment, **pipes)
        stack.enter_context(gateway)
        stack.callback(gateway.kill)
        self.names.update(tls=gateway.stdout.readline().strip(), ca=str(self.directory / "tls.crt"))


class Driver:
    """One library. It has its own buckets, proxy and variables."""

    def __init__(self, stack, name, command, testnet, specification):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = stack.enter_context(subprocess.Popen(shlex.split(command), **pipes))
        stack.callback(self.process.kill)
        self.name, self.proxy = name, Proxy(testnet.names["gateway"], specification)
        self.variables = {**testnet.names, "proxy": self.proxy.url}
        self.ids, self.waiting, self.input_lock = itertools.count(), {}, threading.Lock()
        self.loads, self.completed, self.stopping = {}, {}, threading.Event()
        self.begun = {}
        threading.Thread(target=self.dispatch, daemon=True).start()

    def dispatch(self):
        for response in map(json.loads, self.process.stdout):
            self.waiting.pop(response["id"]).put(response)

    def expand(self, value, field=None):
        """Replaces variables and repetitions, and adds the driver's name to that of a bucket."""
        if isinstance(value, dict) and "times" in value:
            each = json.dumps(self.expand(value["each"]))
            items = [json.loads(each.replace("#", f"{n:04}")) for n in range(value["times"])]
            return "".join(items) if field in ("value", "put") else items
        if isinstance(value, dict):
            return {name: self.expand(item, name) for name, item in value.items()}
        if isinstance(value, list):
            return [self.expand(item) for item in value]
        if isinstance(value, str) and value.startswith("$"):
            found = self.variables
            for name in value[1:].split("."):
                found = found[int(name) if name.isdigit() else name]
            return found
        return f"{value} of {self.name}" if field == "bucket" else value

    def call(self, step):
        self.finish(step, *self.begin([step]))

    def begin(self, steps):
        """Sends steps to the driver at once, and returns a queue for the response to each."""
        requests = [{"client": "client", **step, "id": next(self.ids)} for step in steps]
        queues = [self.waiting.setdefault(it["id"], queue.Queue()) for it in requests]
        with self.input_lock:
            print("\n".join(map(json.dumps, requests)), file=self.process.stdin, flush=True)
        return queues

    def begin_together(self, steps):
        """Starts steps while a filler occupies the only connection, so that they form a batch."""
        proxy, first = self.proxy, next(iter(steps.values()))
        hold = proxy.hold
        filler = {"op": "get", "client": first["client"], "bucket": first["bucket"], "key": FILLER}
        proxy.batches.clear()
        proxy.hold_only({FILLER, *hold})
        [filled] = self.begin([filler])
        self.await_batch({FILLER})
        self.begun.update(zip(steps, zip(steps.values(), self.begin(steps.values()))))
        time.sleep(START_SECONDS)
        proxy.hold_only(hold)
        self.finish(filler, filled)
        self.await_batch({step["key"] for step in steps.values()})

    def await_batch(self, keys):
        deadline = time.monotonic() + STEP_SECONDS
        while keys not in self.proxy.batches:
            if time.monotonic() > deadline:
                raise Mismatch(f"no batch had the keys {keys}, but {self.proxy.batches}")
            time.sleep(0.01)

    def finish(self, step, responses):
        try:
            response = responses.get(timeout=STEP_SECONDS)
        except queue.Empty:
            raise Mismatch("the driver has not responded") from None
        if "error" in step:
            return compare(step["error"], response.get("error") or {"class": response}, "error")
        if "error" in response:
            raise Mismatch(f"unexpected error: {response['error']}")
        if "expect" in step:
            compare(step["expect"], response.get("result"))
        self.variables[step.get("as")] = response.get("result")

    def request(self, step):
        """Sends a request through the proxy, without the library."""
        method, path = step["http"].split()
        path = path.replace("{bucket}", urllib.request.quote(step.get("bucket", "")))
        headers = {"Authorization": f"Bearer {self.variables['token']}", **step.get("headers", {})}
        with contextlib.closing(http.client.HTTPConnection(self.proxy.url[7:])) as connection:
            body = json.dumps(step["body"]) if "body" in step else None
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            content = response.read()
        compare(step.get("status", 200), response.status, f"the status of {content[:300]}")
        if "expect" in step:
            compare(step["expect"], json.loads(content))

    def run(self, step):
        step = self.expand(step)
        if "faults" in step:
            self.proxy.faults = step["faults"]
        elif "http" in step:
            self.request(step)
        elif "hold" in step:
            self.proxy.hold_only(step["hold"])
        elif "together" in step:
            self.begin_together(step["together"])
        elif "finish" in step:
            for name in step["finish"]:
                self.finish(*self.begun.pop(name))
        elif "concurrently" in step:
            with ThreadPoolExecutor(8) as threads:
                list(threads.map(self.call, step["concurrently"]))
        elif "eventually" in step:
            self.retry(step["eventually"])
        elif "start" in step:
            self.stopping.clear()
            threads = ThreadPoolExecutor(len(step["start"]))
            self.loads = {
                name: threads.submit(self.repeat, it) for name, it in step["start"].items()
            }
        elif "stop" in step:
            self.stopping.set()
            self.variables.update((name, load.result()) for name, load in self.loads.items())
        elif "progress" in step:
            self.await_progress(step["progress"])
        else:
            self.call(step)

    def retry(self, step):
        send = self.request if "http" in step else self.call
        deadline = time.monotonic() + STEP_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(Mismatch):
                return send(step)
            time.sleep(0.1)
        send(step)

    def repeat(self, step):
        """Repeats a step until the load is stopped, and returns the number of repetitions."""
        self.completed[id(step)] = 0
        while not self.stopping.is_set():
            self.call(step)
            self.completed[id(step)] += 1
            self.stopping.wait(0.01)
        return self.completed.pop(id(step))

    def await_progress(self, count):
        """Waits until each load has completed this many further steps, or one has failed."""
        before = dict(self.completed)
        while len(self.completed) < len(self.loads) or any(
            now < before.get(load, 0) + count for load, now in list(self.completed.items())
        ):
            for load in self.loads.values():
                if load.done():
                    load.result()
            time.sleep(0.01)


def run_case(case, testnet, drivers):
    """Runs each step on all drivers that have not failed. Returns a message for each failure."""
    failures = {}

    def run_step(driver, number, step):
        try:
            if driver.name not in failures:
                driver.run(step)
        except Mismatch as error:
            failures[driver.name] = f"step {number} ({str(step)[:200]}): {error}"

    for driver in drivers:
        driver.proxy.faults, driver.completed = [], {}
        driver.proxy.hold_only([])
    with ThreadPoolExecutor(len(drivers)) as threads:
        for number, step in enumerate(case["steps"], 1):
            if "atoll" in step:
                testnet.atoll(step["atoll"])
            else:
                list(threads.map(lambda driver: run_step(driver, number, step), drivers))
    for driver in drivers:
        driver.stopping.set()
    return [f"{name}: {message}" for name, message in failures.items()]


def run_file(suite, commands, only, specification):
    """Returns the number of failures, and the specification."""
    with contextlib.ExitStack() as stack:
        testnet, failed = Testnet(stack, suite["cluster"]), 0
        with urllib.request.urlopen(f"{testnet.names['gateway']}/openapi.json") as response:
            specification = specification or Specification(json.load(response))
        drivers = [Driver(stack, *command, testnet, specification) for command in commands]
        cases = [case for case in suite["cases"] if re.search(only, case["name"])]
        for case in [{"name": "setup", "steps": suite["setup"]}, *cases]:
            started, failures = time.monotonic(), run_case(case, testnet, drivers)
            seconds = time.monotonic() - started
            print(
                f"{'FAILED' if failures else 'ok':6} {seconds:5.1f} s  {case['name']}", flush=True
            )
            print(end="".join(f"    {failure}\n" for failure in failures), flush=True)
            failed += len(failures)
    return failed, specification


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    parser.add_argument("--file", default="*", help="the name of one file of cases")
    parser.add_argument("drivers", nargs="+", type=lambda text: text.split("=", 1))
    arguments, failed, specification = parser.parse_args(), 0, None
    for path in sorted(CASES.glob(f"{arguments.file}.yaml")):
        print(f"== {path.name}", flush=True)
        suite = yaml.safe_load(path.read_text())
        count, specification = run_file(suite, arguments.drivers, arguments.only, specification)
        failed += count
    problems = sorted(set(specification.violations))
    if not arguments.only and arguments.file in ("*", "data"):
        problems += [f"no case has the response {it}" for it in sorted(specification.unseen)]
    print(end="".join(f"OpenAPI: {problem}\n" for problem in problems))
    print(f"{failed} failures, {len(problems)} problems with the OpenAPI document")
    return 1 if failed or problems else 0


if __name__ == "__main__":
    sys.exit(main())
