"""The simulation of workflows: the real engine on simulated workers, and the members and faults of tests/sim/member.

plan.py         the settings that a seed determines, and the function that runs one seed
phases.py       the phases of a simulation
scripts.py      what each run does, and the outcome that it must have
programs.py     the workflow functions, which follow a script
users.py        starts, signals, cancels and resumes the runs
workers.py      the workers, which are killed and stalled
connection.py   the client's calls, on the simulated network
checks.py       the records of a simulation, and the checks
"""
