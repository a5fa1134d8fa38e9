"""Gives each test of the web console its own cluster and browser."""

import contextlib
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from browser import Browser

import tools


@pytest.fixture
def cluster_options() -> str:
    return "--nodes 5 --allow-faults"


@pytest.fixture
def browser(
    start_cluster: Callable[[str], object],
    cluster_options: str,
    spawn: Callable[..., subprocess.Popen[str]],
    cleanup: contextlib.ExitStack,
    pytestconfig: pytest.Config,
) -> Iterator[Browser]:
    """A browser that has logged in. An error in one of the page's scripts fails the test."""
    tools.provide("chromium")
    start_cluster(f"--partitions 1024 {cluster_options}")
    driver = spawn("chromedriver", "--port=0", stdout=subprocess.PIPE)
    browser = Browser(driver, str(Path.cwd()), pytestconfig.getoption("screenshots"))
    cleanup.callback(browser.request, "", method="DELETE")
    browser.log_in()
    yield browser
    browser.check_log()
