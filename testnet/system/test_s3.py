"""Tests backups in SeaweedFS, a real S3 server."""

import base64
import contextlib
import hashlib
import os
import re
import signal
import time
from pathlib import Path

import httpx
import pytest

from commands import atoll, cluster_directory, free_port, run, until

pytestmark = pytest.mark.tools("seaweedfs", "openssl")

PROD = "s3://backups/prod"
PIECE_BYTES = 8 << 20
INCOMPLETE = "not a complete backup"


class Server:
    """SeaweedFS with the bucket `backups`, whose objects the test accesses through the filer."""

    def __init__(self, spawn, client):
        self.spawn = spawn
        self.client = client
        services = ["master.port", "volume.port", "filer.port", "s3.port", "s3.port.https"]
        grpc = ["master.port.grpc", "volume.port.grpc", "filer.port.grpc", "s3.port.grpc"]
        self.ports = {option: free_port() for option in services + grpc}
        self.http_url = f"http://127.0.0.1:{self.ports['s3.port']}"
        self.https_url = f"https://127.0.0.1:{self.ports['s3.port.https']}"
        self.filer = f"http://127.0.0.1:{self.ports['filer.port']}/buckets/backups"
        self.process = None

    def start(self):
        options = """-dir seaweed -ip 127.0.0.1 -ip.bind 127.0.0.1 -master.telemetry=false
            -master.volumeSizeLimitMB 512 -master.raftHashicorp -volume.max 100
            -s3 -s3.port.iceberg 0 -s3.cert.file server.pem -s3.key.file server.key"""
        ports = [f"-{option}={port}" for option, port in self.ports.items()]
        self.process = self.spawn("weed", "server", *options.split(), *ports, log="weed.log")
        until("SeaweedFS to accept writes", self.is_writable, interval_s=0.2)

    def is_writable(self):
        with contextlib.suppress(httpx.HTTPError):
            self.client.get(self.http_url)
            self.client.post(f"{self.filer}/")
            self.put("probe", Path("ca.pem").read_bytes())
            return True
        return False

    def put(self, name, content):
        self.client.post(f"{self.filer}/{name}", files={"file": content}).raise_for_status()

    def list(self, prefix):
        url = f"{self.filer}/{prefix}/?limit=10000"
        response = self.client.get(url, headers={"Accept": "application/json"})
        if response.status_code == 404:
            return []
        entries = response.raise_for_status().json()["Entries"] or []
        return [Path(entry["FullPath"]).name for entry in entries]

    def has_piece(self, backup):
        return any(name.startswith("log-") for name in self.list(f"{backup}/n1"))


def create_certificates():
    request = "req -x509 -newkey rsa:2048 -nodes"
    authority = "-subj /CN=ca -keyout ca.key -out ca.pem"
    server = """-subj /CN=s3 -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"""
    for options in [authority, server]:
        run("openssl", *request.split(), *options.split())


@pytest.fixture
def server(spawn, cleanup, monkeypatch):
    create_certificates()
    Path("seaweed").mkdir()
    server = Server(spawn, cleanup.enter_context(httpx.Client(timeout=60, trust_env=False)))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "atoll")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.http_url)
    server.start()
    return server


@pytest.fixture(autouse=True)
def cluster(server, start_cluster):
    start_cluster("--nodes 3")
    atoll("bucket create accounts --kind strong --timeout 20s")
    atoll("put balance 100 --bucket accounts")
    load("first")


def load(prefix):
    """Writes 600 values of 64 KiB that do not compress."""
    values = (base64.b64encode(os.urandom(48 << 10)).decode() for _ in range(600))
    lines = "".join(f"{prefix}{number}\t{value}\n" for number, value in enumerate(values))
    atoll("mput - --timeout 20s", input=lines)


def digest(bucket):
    lines = atoll(f"export --bucket {bucket} --timeout 20s").splitlines()
    entries = sorted(line for line in lines if line.startswith('{"key"'))
    assert entries
    return hashlib.sha256("\n".join(entries).encode()).hexdigest()


def test_wrong_settings_are_explained_and_leave_no_files(server):
    backup = "cluster backup s3://backups/a"
    atoll.fails(backup, "SignatureDoesNotMatch", env={"AWS_SECRET_ACCESS_KEY": "wrong"})
    atoll.fails("cluster restore s3://backups/a --bucket default --as a", INCOMPLETE)
    atoll.fails(
        "cluster restore s3://missing/a --bucket default --as a", "its bucket does not exist"
    )
    atoll.fails(backup, "certificate", env={"AWS_ENDPOINT_URL": server.https_url})
    assert not Path("s3:").exists()
    assert server.list("a") == []


def test_backup_survives_a_stall_longer_than_the_idle_timeout_of_a_node(server, spawn):
    server.process.send_signal(signal.SIGSTOP)
    backup = spawn(*atoll.command("cluster backup s3://backups/stalled"), log="backup.log")
    time.sleep(8)
    server.process.send_signal(signal.SIGCONT)
    assert backup.wait() == 0
    assert "warning" not in Path("backup.log").read_text()


def test_series_survives_kills_corruption_and_retention_and_restores_the_cluster(server, spawn):
    """Each stage needs the backups that the earlier ones have left."""
    first = digest("default")
    resume_after_a_killed_command(server, spawn)
    load("second")
    second = digest("default")
    resume_after_a_killed_server(server, spawn)

    atoll(f"cluster restore {PROD}/backup-000001 --bucket default --as first")
    assert digest("first") == first
    atoll("bucket drop first --yes")

    piece = corrupt_a_piece(server)
    atoll.fails(f"cluster backup {PROD} --verify", re.escape(f"{piece} is corrupt"))
    check_retention(server, piece)

    restore_one_node()
    restore_a_destroyed_cluster(server)
    assert digest("default") == second


def start_slow_backup(server, spawn, name):
    """Returns the process of a backup that has uploaded its first piece."""
    backup = spawn(*atoll.command(f"cluster backup {PROD} --keep 2 --rate 4"), log=f"{name}.log")
    until(f"a piece of {name}", lambda: server.has_piece(f"prod/{name}"))
    return backup


def resume_after_a_killed_command(server, spawn):
    backup = start_slow_backup(server, spawn, "backup-000001")
    backup.kill()
    backup.wait()
    atoll.fails(f"cluster backup {PROD}/backup-000001 --verify", INCOMPLETE)
    https = {"AWS_ENDPOINT_URL": server.https_url, "AWS_CA_BUNDLE": "ca.pem"}
    report = atoll.json(f"cluster backup {PROD} --keep 2 --verify", env=https)
    assert report["reused_bytes"] > 0
    assert report["directory"].endswith("000001")
    atoll.fails(f"cluster backup s3://backups/b --incremental {PROD}/backup-000001", "same parent")


def resume_after_a_killed_server(server, spawn):
    backup = start_slow_backup(server, spawn, "backup-000002")
    server.process.kill()
    assert backup.wait() != 0, "the backup has succeeded without a server"
    assert "again to resume" in Path("backup-000002.log").read_text()
    server.start()
    atoll.fails(f"cluster backup {PROD}/backup-000002 --verify", INCOMPLETE)
    report = atoll.json(f"cluster backup {PROD} --keep 2 --verify")
    assert report["deleted"] == []
    assert report["reused_bytes"] > 0.45 * report["bytes"]


def corrupt_a_piece(server):
    directory = "prod/backup-000001/n2"
    whole_piece = re.compile(rf"log-.*\.{PIECE_BYTES}\.[0-9a-f]*")
    piece = f"{directory}/{next(filter(whole_piece.fullmatch, server.list(directory)))}"
    server.put(piece, bytes(PIECE_BYTES))
    return piece


def check_retention(server, corrupt_piece):
    """A corrupt object is not reused, and the objects that later backups refer to are kept."""
    manual = atoll.attempt(f"cluster backup {PROD}/manual --incremental {PROD}/backup-000002")
    assert manual.returncode == 0, manual.stderr
    assert "previous backup has missing or corrupt data" in manual.stdout + manual.stderr
    for _ in range(2):
        atoll(f"cluster backup {PROD} --keep 1")
    atoll.fails(f"cluster backup {PROD}/backup-000002 --verify", INCOMPLETE)
    assert server.has_piece("prod/backup-000001"), "the test needs a piece that is still in use"
    assert Path(corrupt_piece).name not in server.list("prod/backup-000001/n2")
    atoll(f"cluster backup {PROD}/manual --verify")


def restore_one_node():
    atoll("testnet fault add wipe n3")
    atoll(f"cluster restore {PROD}/backup-000004 --config", cluster_directory() / "n3/node.toml")
    atoll("testnet start n3")


def restore_a_destroyed_cluster(server):
    atoll("testnet down --remove")
    atoll(f"cluster restore {PROD}/backup-000004")
    assert any(name.startswith("min-revision-") for name in server.list("prod/backup-000004"))
    atoll("testnet up")
    atoll.eventually("repair run --accept-loss")
    assert "100" in atoll.eventually("get balance --bucket accounts").splitlines()
    atoll.eventually("status")
