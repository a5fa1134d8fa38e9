"""A shop with unique e-mail addresses, stock that cannot be oversold, and carts that survive a
network partition. It needs a token that may manage buckets.
"""

import json

from atoll import Atoll, ConditionFailedError, MapUpdate


class Refused(Exception):
    """The request contradicts the shop's rules. Nothing was changed."""


class Shop:
    def __init__(self, atoll: Atoll) -> None:
        self.users = atoll.create_bucket("users", "strong")
        self.emails = atoll.create_bucket("emails", "strong")
        self.stock = atoll.create_bucket("stock", "strong")
        self.orders = atoll.create_bucket("orders", "strong", sorted=True)
        # Any one replica serves a cart. Its counters merge when a partition heals.
        self.carts = atoll.create_bucket("carts", "map").with_options(r=1, w=1)

    def register(self, user: str, email: str) -> None:
        try:
            with self.users.transaction() as transaction:
                transaction.put(user, email, if_absent=True)
                transaction.put(self.emails.key(email), user, if_absent=True)
        except ConditionFailedError as error:
            is_email = error.entry is not None and error.entry.bucket == "emails"
            raise Refused(f"{email if is_email else user} is taken") from error

    def restock(self, item: str, quantity: int) -> None:
        self.stock.increment(item, quantity)

    def add_to_cart(self, user: str, item: str, quantity: int) -> None:
        self.carts.update(user, MapUpdate().increment(item, quantity))

    def remove_from_cart(self, user: str, item: str) -> None:
        # With the context of a read, a removal needs no other replica.
        self.carts.update(user, MapUpdate().drop(item, "counter"), self.carts.get_map(user))

    def cart(self, user: str) -> dict[str, int]:
        cart = self.carts.get_map(user)
        return {name.decode(): cart.count(name) for name, _ in cart.fields}

    def check_out(self, user: str, order: str) -> dict[str, int]:
        """Stores the order and takes its items from the stock, or does neither."""
        cart = self.carts.get_map(user, r="quorum", strict=True)
        items = {name.decode(): cart.count(name) for name, _ in cart.fields}
        if not items:
            raise Refused("the cart is empty")
        try:
            with self.orders.transaction() as transaction:
                transaction.put((user, order), json.dumps(items), if_absent=True)
                for item, quantity in items.items():
                    transaction.increment(self.stock.key(item), -quantity, if_at_least=quantity)
        except ConditionFailedError as error:
            if error.entry is not None and error.entry.bucket == "stock":
                raise Refused(f"{error.entry.key} is sold out") from error
            raise Refused(f"order {order} exists") from error
        ordered = MapUpdate()
        for item in items:
            ordered.drop(item, "counter")
        self.carts.update(user, ordered, cart, w="quorum")
        return items
