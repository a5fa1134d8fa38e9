"""The choice of a gateway. `docs/develop/libraries.md` describes the rules."""

import random
import time
from collections.abc import Sequence

from ._encoding import Document

# The interval between discoveries, and the time for which a failed gateway is avoided.
REFRESH_SECONDS = 30.0

# The delay of the next discovery after a failure.
_RETRY_SECONDS = 1.0


class Gateways:
    """The known gateways. Threads can share it, because each change is a single assignment.

    Attributes:
        current: The URL to which requests are sent until it fails.
        refresh_at: The monotonic time at which the next discovery is due.
    """

    def __init__(self, seeds: Sequence[str], datacenter: str | None, remote_failover: bool) -> None:
        self.seeds, self.current, self.refresh_at = seeds, seeds[0], 0.0
        self.datacenters: dict[str, str | None] = dict.fromkeys(seeds)
        self._home, self._remote_failover = datacenter, remote_failover
        self._failed_at: dict[str, float] = {}
        self.has_discovered = False

    def best(self, preferred: str) -> str:
        """Returns a gateway that has not failed recently, is local and was given by the user."""
        long_ago = time.monotonic() - REFRESH_SECONDS

        def rank(entry: tuple[str, str | None]) -> tuple[float, bool, bool, bool]:
            url, datacenter = entry
            failed_at = max(self._failed_at.get(url, long_ago), long_ago)
            is_remote = datacenter not in (None, self._home)
            return failed_at, is_remote, url not in self.seeds, url != preferred

        return min(self.datacenters.items(), key=rank)[0]

    def fail(self, url: str) -> None:
        """Moves on to another gateway, if there is one."""
        now = time.monotonic()
        self._failed_at = {**self._failed_at, url: now}
        self.refresh_at = min(self.refresh_at, now + _RETRY_SECONDS)
        if url == self.current:
            self.current = self.best(url)

    def learn(self, source: str, document: Document) -> None:
        """Adopts the list of gateways that `source` has returned."""
        scheme = source.partition("//")[0]  # The token must not move from TLS to plain HTTP.
        listed = [entry for entry in document["gateways"] if entry["url"].startswith(scheme)]
        random.SystemRandom().shuffle(listed)  # The clients of a failed gateway spread out.
        known = {url: self.datacenters.get(url) for url in self.seeds}
        known.update((entry["url"], entry["datacenter"]) for entry in listed)
        known[source] = document["datacenter"]
        self._home, self.has_discovered = self._home or document["datacenter"], True
        failures = self._failed_at.items()
        self._failed_at = {url: at for url, at in failures if url in known and url != source}
        self.datacenters = known
        self.current = self.best(source)

    def pinned_datacenter(self, url: str) -> str | None:
        """Returns the datacenter that a request to `url` must name to keep its local levels."""
        datacenter = self.datacenters.get(url)
        if datacenter == self._home or (datacenter is not None and self._remote_failover):
            return None
        return self._home
