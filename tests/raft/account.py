"""A bank account as a replicated State."""

from raft import State


class Overdrawn(Exception):
    def __init__(self, *, missing):
        super().__init__("overdrawn", missing)
        self.missing = missing


class Account(State):
    balance = 0

    def apply(self, amount):
        if amount == "set":
            return {1}
        if isinstance(amount, bytes):
            return amount[::-1]
        if self.balance + amount < 0:
            raise Overdrawn(missing=-self.balance - amount)
        self.balance += amount
        return self.balance


def balance(account):
    return account.balance
