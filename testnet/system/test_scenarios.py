"""Runs the short form of every scenario in testnet/scenarios."""

import shutil
from pathlib import Path

import pytest

from commands import ROOT, attempt, describe

pytestmark = [
    pytest.mark.tools("curl", "jq", "redis-cli"),
    pytest.mark.xdist_group("default-ports"),
]

DIRECTORY = ROOT / "testnet/scenarios"
NAMES = sorted({path.stem for path in DIRECTORY.glob("*.sh")} - {"lib", "tour"})


def test_readme_lists_every_scenario():
    readme = (DIRECTORY / "README.md").read_text()
    assert [name for name in NAMES if f"{name}.sh" not in readme] == []


@pytest.mark.parametrize("name", NAMES)
def test_scenario_passes_and_removes_its_testnet(name, executable):
    temporary = Path("tmp").absolute()
    temporary.mkdir()
    environment = {"ATOLL": executable, "TMPDIR": temporary}
    result = attempt(DIRECTORY / f"{name}.sh", "--short", env=environment)
    for log in temporary.glob("*/nodes.log"):
        shutil.copy(log, ".")  # A failure shows the logs in the working directory.
    assert result.returncode == 0, describe(result)
    assert list(temporary.iterdir()) == []
