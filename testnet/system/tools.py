"""The third-party programs that the tests use, and how each is found or installed.

A test names its tools with `@pytest.mark.tools`. Libraries are not listed here: the tests install
them from the manifests of the code that uses them.
"""

import fcntl
import functools
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from commands import ROOT, TARGET, run


def call_ci_library(script: str) -> str:
    return run("bash", "-euc", f"source .ci/lib.sh; {script}", cwd=ROOT)


@dataclass(frozen=True)
class Debian:
    """Debian packages, which are installed unless `evidence`, a program or a file, exists."""

    packages: str
    evidence: str | None = None

    def provide(self) -> list[Path]:
        if not (self.evidence and (shutil.which(self.evidence) or Path(self.evidence).is_file())):
            call_ci_library(f"install_packages {self.packages}")
        return []


@dataclass(frozen=True)
class Conda:
    """Packages of conda-forge, which are installed in a directory of target.

    Without micromamba, `program` must be in PATH.
    """

    directory: str
    packages: str
    program: str

    def provide(self) -> list[Path]:
        prefix = TARGET / self.directory
        if not (prefix / "bin" / self.program).exists():
            if not shutil.which("micromamba"):
                assert shutil.which(self.program), f"install {self.program} or micromamba"
                return []
            packages = self.packages.split()
            run("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", *packages)
        return [prefix / "bin"]


@dataclass(frozen=True)
class PythonProgram:
    """A program of PyPI that needs an older Python, which is installed from conda-forge.

    Without micromamba, `program` must be in PATH.
    """

    program: str
    version: str
    python: str

    def provide(self) -> list[Path]:
        prefix = TARGET / f"{self.program}-{self.version}"
        # This directory holds only the program, so that the older Python stays out of PATH.
        link = prefix / "program" / self.program
        if not link.exists():
            if not shutil.which("micromamba"):
                assert shutil.which(self.program), f"install {self.program} or micromamba"
                return []
            Conda(prefix.name, f"python={self.python} pip", "pip").provide()
            run(prefix / "bin/pip", "install", "--quiet", f"{self.program}=={self.version}")
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(f"../bin/{self.program}")
        return [link.parent]


@dataclass(frozen=True)
class Toolchain:
    """A compiler or a runtime, in the version that .ci/lib.sh requires."""

    name: str

    def provide(self) -> list[Path]:
        path = call_ci_library(f'require {self.name}; echo "$PATH"')
        return [Path(entry) for entry in path.split(os.pathsep) if entry not in os.get_exec_path()]


TOOLS: dict[str, Debian | Conda | PythonProgram | Toolchain] = {
    "c++": Debian("g++", evidence="c++"),
    "chromium": Debian("chromium chromium-driver", evidence="chromedriver"),
    "containers": Debian("podman buildah runc netavark aardvark-dns"),
    # Its driver, cassandra-driver, has no build for Python 3.15.
    "cqlsh": PythonProgram("cqlsh", version="6.2.2", python="3.14"),
    "curl": Debian("curl", evidence="curl"),
    "etcd": Conda("etcd", "etcd", "etcd"),
    "go": Toolchain("go"),
    "java": Toolchain("java"),
    # Cassandra 5 runs on no newer Java.
    "java-17": Conda("java-17", "openjdk=17", "java"),
    "jq": Debian("jq", evidence="jq"),
    "kubernetes": Conda(
        "kubernetes", "kubernetes-server kubernetes-client etcd docker-compose", "kube-apiserver"
    ),
    "libfaketime": Debian("libfaketime"),
    "maven": Toolchain("maven"),
    "namespaces": Debian("iproute2 nftables iptables"),
    "nginx": Debian("nginx", evidence="/usr/sbin/nginx"),
    "node": Toolchain("node"),
    "openssl": Debian("openssl", evidence="openssl"),
    "prometheus": Debian("prometheus", evidence="promtool"),
    "protoc": Debian("protobuf-compiler libprotobuf-dev"),
    "redis-cli": Debian("redis-tools", evidence="redis-cli"),
    # Debian's Redis is too old to compare with. The tests need 8.4 or later.
    "redis-server": Conda("redis-server", "redis-server=8.8", "redis-server"),
    "seaweedfs": Conda("seaweedfs", "seaweedfs", "weed"),
    "systemd": Debian("systemd systemd-container"),
    "unicode-data": Debian("unicode-data", evidence="/usr/share/unicode/UnicodeData.txt"),
    "wrk": Debian("wrk", evidence="wrk"),
}


@functools.cache
def provide(name: str) -> list[Path]:
    """Installs a tool if it is missing, and returns the directories to add to PATH."""
    lock_file = TARGET / "system-tests/tools.lock"
    lock_file.parent.mkdir(parents=True, exist_ok=True)
    with lock_file.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests in other processes may need the same tool.
        return TOOLS[name].provide()
