"""Run with pytest, which receives the fixture `atoll` from the installed package."""

import os
import subprocess
import time

import pytest
from shop import Refused, Shop

from atoll import Atoll
from atoll.testing import Cluster


def test_email_addresses_are_unique(atoll: Atoll) -> None:
    shop = Shop(atoll)
    shop.register("ann", "ann@example.com")
    with pytest.raises(Refused, match="ann@example.com is taken"):
        shop.register("impostor", "ann@example.com")
    assert shop.users.get("impostor").value is None


def test_stock_is_not_oversold(atoll: Atoll) -> None:
    shop = Shop(atoll)
    shop.restock("pen", 3)
    for user in ("ann", "ben"):
        shop.add_to_cart(user, "pen", 2)
    assert shop.check_out("ann", "1") == {"pen": 2}
    with pytest.raises(Refused, match="pen is sold out"):
        shop.check_out("ben", "2")
    assert (shop.stock.count("pen"), shop.cart("ann"), shop.cart("ben")) == (1, {}, {"pen": 2})


def test_cart_survives_a_partition() -> None:
    with Cluster("--nodes=3", "--allow-faults") as cluster, cluster.client() as atoll:

        def testnet(*arguments: str) -> None:
            command = [os.environ.get("ATOLL_BIN", "atoll"), "testnet", *arguments]
            environment = {"ATOLL_HOME": cluster.state_dir}
            subprocess.run(command, env={"PATH": os.environ["PATH"], **environment}, check=True)

        left, right = Shop(atoll), Shop(atoll)
        left.carts = left.carts.with_options(via="n1")
        right.carts = right.carts.with_options(via="n2")
        testnet("fault", "add", "isolate", "n1")
        left.add_to_cart("ann", "pen", 1)
        left.add_to_cart("ann", "ink", 1)
        left.remove_from_cart("ann", "ink")
        right.add_to_cart("ann", "pen", 2)
        testnet("heal")
        deadline = time.monotonic() + 60
        while right.cart("ann") != {"pen": 3} and time.monotonic() < deadline:
            time.sleep(0.1)
        assert right.cart("ann") == {"pen": 3}
