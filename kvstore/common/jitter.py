"""The random numbers that keep clients from retrying at the same moment."""

from random import SystemRandom
from typing import Final

# A client reconnects in the background, where it must not draw from the generator that its program may have seeded.
uniform: Final = SystemRandom().uniform
