"""Counts system calls, wake-ups, allocations and copies of running processes, for report.py."""

import contextlib
import ctypes
import os
import platform
import subprocess
import tempfile
from pathlib import Path

PROBE_FILE = "/sys/kernel/tracing/uprobe_events"

# Each name maps to arguments of `perf stat -e`.
KERNEL_EVENTS = {
    "System calls": ["raw_syscalls:sys_enter"],
    "UDP sends, of up to ten packets each": ["syscalls:sys_enter_sendmsg"],
    "Syncs": ["syscalls:sys_enter_fdatasync"],
    "Wake-ups (context switches)": ["context-switches"],
}


def count(events, pids, command, environment):
    """Returns the number of each event in the processes `pids` while `command` runs."""
    with tempfile.NamedTemporaryFile("r") as output:
        perf = ["perf", "stat", "-x,", "-o", output.name, "-p", pids]
        perf += [word for arguments in events.values() for word in ["-e", *arguments]]
        environment = os.environ | environment
        subprocess.run([*perf, "--", *command], env=environment, capture_output=True, check=True)
        totals = [int(line.split(",")[0]) for line in output if line.strip() and line[0] != "#"]
    return dict(zip(events, totals, strict=True))


def memcpy_location():
    """Returns the file and offset of the variant of memcpy that the C library uses on this CPU."""
    address = ctypes.cast(ctypes.CDLL(None).memcpy, ctypes.c_void_p).value
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, offset, *_, path = line.split()
        start, end = (int(bound, 16) for bound in span.split("-"))
        if start <= address < end:
            return f"{path}:{address - start + int(offset, 16):#x}"


def define(line):
    file = os.open(PROBE_FILE, os.O_WRONLY | os.O_APPEND)
    try:
        os.write(file, f"{line}\n".encode())
    finally:
        os.close(file)


@contextlib.contextmanager
def probes(atolld):
    """Defines probes on the allocator and on memcpy, and yields their events."""
    group = f"atoll{os.getpid()}"
    length = {"x86_64": "%dx", "aarch64": "%x2"}[platform.machine()]
    query = ["perf", "probe", "-x", atolld, "--definition", "mi_malloc_aligned"]
    malloc = subprocess.check_output(query, text=True).split()[1]
    with contextlib.ExitStack() as cleanup:
        for name, location in [("malloc", malloc), ("copy", f"{memcpy_location()} bytes={length}")]:
            define(f"p:{group}/{name} {location}")
            cleanup.callback(define, f"-:{group}/{name}")
        yield {
            "Allocations": [f"{group}:malloc"],
            "Copies of 1 KiB or more": [f"{group}:copy", "--filter", "bytes >= 1024"],
        }
