"""Prints the calls of each function. Compare the output of two commits with `diff`."""

from tests.sim.costs.cluster import simulate
from tests.sim.costs.counting import count_all

for operation, costs in simulate(count_all).items():
    for role, cost in sorted(costs.items()):
        print(f"{operation}, {role}: {cost}")
