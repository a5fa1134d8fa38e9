"""Generates Java, Go and JavaScript clients from /openapi.json, and uses them.

The programs in generated_clients write and read back all 256 byte values. The Java program also
checks typed results and errors. Downloads are cached in target/clients.
"""

import shutil
from pathlib import Path

import httpx
import pytest

from commands import TARGET, atoll, run

pytestmark = pytest.mark.tools("maven", "java")

# The parent POM of 7.29.0 was not available, so that Maven could not resolve it.
GENERATOR_VERSION = "7.27.0"
CACHE = TARGET / "clients" / GENERATOR_VERSION
PROGRAMS = Path(__file__).with_name("generated_clients")


def maven(*arguments):
    run("mvn", "-q", "-B", "-Dstyle.color=never", *arguments)


@pytest.fixture
def generate(start_cluster, monkeypatch):
    """A function that generates a client in the working directory, for a running cluster."""
    generator = CACHE / f"openapi-generator-cli-{GENERATOR_VERSION}.jar"
    if not generator.exists():
        artifact = f"org.openapitools:openapi-generator-cli:{GENERATOR_VERSION}"
        maven("dependency:copy", f"-DoutputDirectory={CACHE}", f"-Dartifact={artifact}")
    cluster = start_cluster("--nodes 3")
    atoll("bucket create bank --kind strong")
    atoll("bucket create hits --kind counter")
    monkeypatch.setenv("ATOLL_HTTP", cluster.url)
    monkeypatch.setenv("TOKEN", atoll("serve token create clients --allow manage"))
    response = httpx.get(f"{cluster.url}/openapi.json", timeout=None, trust_env=False)
    Path("openapi.json").write_bytes(response.raise_for_status().content)

    def generate(language, options):
        command = ["java", "-jar", generator, "generate", "-i", "openapi.json", "-o", "."]
        run(*command, "-g", language, *options.split())

    return generate


def test_java_client_round_trips_all_bytes_and_parses_results_and_errors(generate):
    generate("java", "--additional-properties useSingleRequestParameter=true")
    jars = CACHE / "jars"
    if not jars.exists():
        incomplete = CACHE / "jars.new"
        goal = ["dependency:copy-dependencies", "-DincludeScope=compile"]
        maven(*goal, f"-DoutputDirectory={incomplete}")
        incomplete.rename(jars)
    sources = [*Path("src/main").rglob("*.java"), PROGRAMS / "PutGet.java"]
    run("javac", "-nowarn", "--release", "25", "-d", "classes", "-cp", f"{jars}/*", *sources)
    run("java", "-cp", f"classes:{jars}/*", "PutGet")


@pytest.mark.tools("go")
def test_go_client_round_trips_all_bytes(generate):
    module = "--git-host example.org --git-user-id atoll --git-repo-id client"
    # Rename the parameter r, which collides with the receiver of the generated methods.
    generate("go", f"--parameter-name-mappings r=readQuorum {module}")
    Path("put_get").mkdir()
    shutil.copy(PROGRAMS / "put_get.go", "put_get")
    shutil.rmtree("test")  # The generated tests have additional dependencies.
    run("go", "mod", "tidy")
    run("go", "run", "./put_get")


@pytest.mark.tools("node")
def test_javascript_client_round_trips_all_bytes(generate):
    generate("javascript", "--additional-properties usePromises=true --type-mappings file=Blob")
    shutil.copy(PROGRAMS / "put_get.js", ".")
    # Install only the runtime dependency of the generated package, and a bundler.
    modules = CACHE / "node_modules"
    if not (modules / ".bin/esbuild").exists():
        packages = ["superagent@10", "esbuild@0.28"]
        run("npm", "install", "--no-audit", "--no-fund", "--prefix", CACHE, *packages)
    Path("node_modules").symlink_to(modules)
    run(
        modules / ".bin/esbuild", "--bundle", "--platform=node", "--outfile=bundle.js", "put_get.js"
    )
    run("node", "bundle.js")
