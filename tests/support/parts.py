"""Divides long work among several jobs."""

import argparse
from dataclasses import dataclass
from zlib import crc32


@dataclass(frozen=True)
class Part:
    number: int = 1
    count: int = 1

    def has(self, name: str, case: int = 0) -> bool:
        """The name decides, so a new item moves no other into a part that has already run. Its cases take turns."""
        return (crc32(name.encode()) + case) % self.count == self.number - 1


def part(text: str) -> Part:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return Part(number, count)


def add_part_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--part", type=part, default=Part(), metavar="K/N", help="run only the Kth of N parts")
