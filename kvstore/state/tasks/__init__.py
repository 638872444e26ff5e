"""The replicated state of task queues, workflow runs and schedules.

admission/     whether a command may be applied
commands/      what each command does
lifecycle.py   the transitions of one task, from which the commands are built
ledger/        which worker has which task, and the index of tasks by state
tables/        what is stored beside the tasks
reads.py       reading a task and its status
"""
