"""Finds the programs that the benchmarks need, and installs the missing ones in target/peers."""

import argparse
import hashlib
import os
import shutil
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

from .processes import announce, run

BENCH = Path(__file__).resolve().parent.parent
CLIENTS = BENCH.parent / "clients"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", BENCH.parent / "target")).resolve()

REDIS_VERSION = "8.8"
ETCD_VERSION = "3.7.5"
ETCD_MODULE = "go.etcd.io/etcd/server/v3"


def executable(text: str) -> Path:
    """Parses an argument that names an executable."""
    if not (found := shutil.which(text)):
        raise argparse.ArgumentTypeError(f"{text} is not an executable")
    return Path(found).resolve()


def install(name: str, fill: Callable[[Path], object]) -> Path:
    """Returns the directory of a program, which `fill` creates unless it has done so before."""
    directory = TARGET / "peers" / name
    marker = directory / "installed"
    if not marker.exists():
        announce(f"installing {directory}")
        shutil.rmtree(directory, ignore_errors=True)
        directory.parent.mkdir(parents=True, exist_ok=True)
        fill(directory)
        marker.touch()
    return directory


def conda_programs(package: str) -> Path:
    """Returns the directory with the programs of a package of conda-forge."""

    def create(prefix: Path) -> None:
        run("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", package)

    return install(package.replace("=", "-"), create) / "bin"


def redis(program: str) -> Path:
    """Returns `redis-server`, `redis-cli` or `redis-benchmark`."""
    return conda_programs(f"redis-server={REDIS_VERSION}") / program


def etcd() -> Path:
    # `go install` refuses a module with `replace` directives, so it is built as a dependency.
    def build(directory: Path) -> None:
        directory.mkdir()
        run("go", "mod", "init", "etcd", directory=directory)
        run("go", "get", f"{ETCD_MODULE}@v{ETCD_VERSION}", directory=directory)
        static = {"CGO_ENABLED": "0"}
        run("go", "build", "-o", "etcd", ETCD_MODULE, directory=directory, environment=static)

    return install(f"etcd-{ETCD_VERSION}", build) / "etcd"


def java_17() -> Path:
    """Returns the newest Java on which Cassandra 5 runs."""
    for release in Path("/usr/lib/jvm").glob("*/release"):
        if 'JAVA_VERSION="17' in release.read_text():
            return release.parent / "bin/java"
    return conda_programs("openjdk=17") / "java"


def jemalloc() -> Path:
    """Returns the allocator that Cassandra recommends."""
    return conda_programs("libjemalloc").parent / "lib/libjemalloc.so.2"


def cassandra_jars() -> Path:
    pom = BENCH / "cassandra/pom.xml"

    def download(directory: Path) -> None:
        goals = ["enforcer:enforce", "dependency:copy-dependencies"]
        run("mvn", "-q", "-B", "-f", pom, *goals, f"-DoutputDirectory={directory}")

    return install(f"cassandra-{digest(pom)}", download)


def atoll_peers(atoll: Path) -> Path:
    """Returns the `atoll-peers` beside `atoll`, or else builds it."""
    if (beside := atoll.with_name("atoll-peers")).exists():
        return beside
    protoc = shutil.which("protoc") or conda_programs("libprotobuf") / "protoc"
    announce("building atoll-peers")
    options = ["--release", "--locked", f"--target-dir={TARGET}"]
    manifest = f"--manifest-path={BENCH / 'peers/Cargo.toml'}"
    run("cargo", "build", *options, manifest, environment={"PROTOC": str(protoc)})
    return TARGET / "release/atoll-peers"


def python_with_client_dependencies() -> Path:
    manifest = CLIENTS / "python/pyproject.toml"

    def create(directory: Path) -> None:
        dependencies = tomllib.loads(manifest.read_text())["project"]["dependencies"]
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--quiet", *dependencies)

    return install(f"python-{digest(manifest)}", create) / "bin/python"


def python_with_peer_clients() -> Path:
    requirements = BENCH / "peers/requirements.txt"

    def create(directory: Path) -> None:
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--quiet", "--requirement", requirements)

    return install(f"python-{digest(requirements)}", create) / "bin/python"


def digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()[:8]
