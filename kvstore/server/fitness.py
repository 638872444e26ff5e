"""A member's fitness (raft/fitness), for the layers above the server, which do not import raft."""

from raft.fitness.rule import Condition, Fitness

__all__ = ["Condition", "Fitness"]
