"""The workload `restarts`: an operator restarts members, in clusters of every shape, while other members are unwell.

What a restart may cost is promised only if nothing else fails. So this workload runs alone, without the nemesis, and
causes all faults itself.

    workload.py   draws the cluster's shape, its settings and a few episodes
    episodes.py   what happens, and what must hold afterwards
    cluster.py    the operator's actions
    ailments.py   the ways in which a learner can be unwell
    votes.py      checks that every vote which moves by itself was allowed to
"""
