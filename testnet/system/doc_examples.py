#!/usr/bin/env python3
"""Checks the links and source paths in all Markdown files, and runs their `console` examples.

Usage: .ci/docs PATH-TO-ATOLL [PAGE...]

If pages are given, only their examples are run. The examples need bash, curl, jq and redis-cli.
CONTRIBUTING.md describes their format.
"""

import contextlib
import dataclasses
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGE_TIMEOUT_S = 180
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
PYTHON_FILE = re.compile(r"^```python\n(# (\w+\.py)\n.*?)^```", re.DOTALL | re.MULTILINE)
SOURCE_PATH = re.compile(
    r"`((?:\.ci|antientropy|bench|cli|clients|docs|node|ring|testnet)/[\w./@-]*)"
)
# The shell prints this separator and the exit code after each command.
SEPARATOR = "\x1e"


@dataclasses.dataclass
class Example:
    """A command, its line number and the lines that it is expected to print."""

    line: int
    command: str
    expected: list[str]

    def matches(self, output: str, exit_code: int) -> bool:
        pattern = "".join(
            r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + "\n"
            for line in map(collapse_spaces, self.expected)
        )
        output = collapse_spaces(output)
        should_fail = any(line.startswith("error") for line in self.expected)
        return (exit_code != 0) == should_fail and re.fullmatch(pattern, output) is not None


def collapse_spaces(text: str) -> str:
    return re.sub(r"[ \t]+", " ", text)


def parse_examples(text: str) -> list[Example]:
    examples = [
        Example(text.count("\n", 0, it.start()) + 1, f"cat >{it[2]} <<'END'\n{it[1]}END", [])
        for it in PYTHON_FILE.finditer(text)
    ]
    in_block = False
    for number, line in enumerate(text.splitlines(), 1):
        if line.lstrip().startswith("```"):
            in_block = line.strip() == "```console"
        elif not in_block:
            continue
        elif line.startswith("$ "):
            examples.append(Example(number, line[2:], []))
        elif examples[-1].command.endswith("\\"):
            examples[-1].command += "\n" + line
        else:
            examples[-1].expected.append(line)
    return examples


def run_session(atoll: Path, script: str) -> str:
    """Runs a script in an empty directory and returns its output. Stops whatever it started."""
    with tempfile.TemporaryDirectory(prefix="atoll-docs-") as work:
        env = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_")}
        env.update(ATOLL_HOME=f"{work}/home", PATH=f"{atoll.parent}:{env['PATH']}", NO_COLOR="1")
        env.update(PYTHONPATH=str(ROOT / "clients/python"), PYTHONDONTWRITEBYTECODE="1")
        directory, log = Path(work, "cwd"), Path(work, "output")
        directory.mkdir()
        with log.open("w") as output:
            shell = subprocess.Popen(
                ["bash", "-c", script], cwd=directory, env=env, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                shell.wait(PAGE_TIMEOUT_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
            # The nodes of a testnet are not in the shell's process group.
            subprocess.run(
                [atoll, "testnet", "down", "--all", "--remove"], env=env, capture_output=True
            )
        return log.read_text(errors="replace")


def check_examples(atoll: Path, examples: list[Example]) -> list[str]:
    script = "".join(f'{example.command}\necho "{SEPARATOR}$?"\n' for example in examples)
    parts = re.split(SEPARATOR + r"(\d+)\n", run_session(atoll, script))
    problems = []
    for example, output, exit_code in zip(examples, parts[::2], parts[1::2]):
        if not example.matches(output, int(exit_code)):
            expected = "".join(f"{line}\n" for line in example.expected)
            problems.append(
                f"{example.line}: $ {example.command}\n"
                f"--- expected\n{expected}--- actual (exit code {exit_code})\n{output}"
            )
    for example in examples[len(parts) // 2:][:1]:
        problems.append(f"{example.line}: $ {example.command}\n--- did not finish\n{parts[-1]}")
    return problems


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", CODE_BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def check_references(page: Path, text: str) -> list[str]:
    text = CODE_BLOCK.sub(lambda block: "\n" * block[0].count("\n"), text)
    problems = []
    for number, line in enumerate(text.splitlines(), 1):
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", line):
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                problems.append(f"{number}: broken link {link}")
        for path in SOURCE_PATH.findall(line):
            if not (ROOT / path).exists():
                problems.append(f"{number}: {path} does not exist")
    return problems


def check_that_errors_are_detected(atoll: Path) -> None:
    """Fails unless each kind of mistake in a page is reported."""
    wrong = parse_examples("```console\n$ echo a\nb\n$ echo a\n$ false\n$ exit\n```")
    assert len(check_examples(atoll, wrong)) == 4
    broken = "[a](missing.md) [b](#missing) `node/missing.rs`"
    assert len(check_references(ROOT / "README.md", broken)) == 3


def main() -> int:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    # An exception unwinds the stack, so that the current page is cleaned up.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    atoll = Path(sys.argv[1]).resolve(strict=True)
    check_that_errors_are_detected(atoll)
    pages = sorted([*ROOT.glob("*.md"), *ROOT.glob("bench/*.md"), *ROOT.glob("docs/**/*.md")])
    failures = 0

    def report(page: Path, problems: list[str]) -> None:
        nonlocal failures
        failures += len(problems)
        for problem in problems:
            print(f"{os.path.relpath(page)}:{problem}", flush=True)

    for page in pages:
        report(page, check_references(page, page.read_text()))
    # Pages run one at a time, because testnets in different state directories use the same ports.
    for page in [Path(name) for name in sys.argv[2:]] or pages:
        if examples := parse_examples(page.read_text()):
            started = time.monotonic()
            report(page, check_examples(atoll, examples))
            seconds = time.monotonic() - started
            print(f"{os.path.relpath(page)}: {len(examples)} commands, {seconds:.0f} s", flush=True)
    print(f"{failures} problems")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
