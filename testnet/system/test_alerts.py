"""Checks the monitoring files in cli/server/deploy with Prometheus."""

import pytest

from commands import ROOT, run

pytestmark = pytest.mark.tools("prometheus")

MONITORING = ROOT / "cli/server/deploy/monitoring"


def test_prometheus_accepts_the_configuration():
    run("promtool", "check", "config", MONITORING / "prometheus.yml")


def test_alerts_fire_as_their_unit_tests_expect():
    run("promtool", "test", "rules", MONITORING / "alerts_test.yml")
