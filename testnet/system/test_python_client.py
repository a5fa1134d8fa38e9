"""Runs the Python client's own tests on its sources. test_libraries.py tests an installation."""

import sys

import pytest

from commands import ROOT, run

pytestmark = [pytest.mark.quick, pytest.mark.tools("openssl")]

TESTS = ROOT / "clients/python/tests"


@pytest.mark.parametrize("file", sorted(path.name for path in TESTS.glob("test_*.py")))
def test_python_client_passes_its_tests(file):
    run(sys.executable, "-m", "unittest", "discover", "-s", TESTS, "-p", file)
