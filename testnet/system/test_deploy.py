"""Runs the deployment tests in testnet/deploy. A script that cannot run counts as a failure."""

import os

import pytest

from commands import ROOT, run

pytestmark = [
    pytest.mark.root,
    pytest.mark.tools("namespaces", "curl", "jq", "openssl", "redis-cli"),
]

# The tools that only some scripts need.
FURTHER_TOOLS = {
    "compose": ["containers", "kubernetes"],
    "embedded-gateways": ["prometheus"],
    "kubernetes-manifest": ["kubernetes"],
    "probes-and-metrics": ["prometheus"],
    "prometheus-scrapes-a-cluster": ["prometheus"],
    "systemd-units": ["systemd"],
}
SCRIPTS = [
    pytest.param(path, id=path.stem, marks=pytest.mark.tools(*FURTHER_TOOLS.get(path.stem, [])))
    for path in sorted(ROOT.glob("testnet/deploy/*.sh"))
    if os.access(path, os.X_OK)  # The other files are libraries.
]


@pytest.mark.parametrize("script", SCRIPTS)
def test_deployment_script_passes(script, executable):
    # `timeout` sends SIGTERM, after which the script removes its namespaces.
    print(run("timeout", "600", script, cwd=script.parent, env={"ATOLL": executable}))
