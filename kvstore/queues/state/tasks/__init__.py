"""The replicated state of task queues, workflow runs and schedules.

tasks.py       what the applier and the services hold: takes the changes through a commit, and reports them
admission/     whether a command may be applied
commands/      what each command does
lifecycle.py   creating and finishing a task
transitions/   the steps from which the life cycle and the commands are built
task_store.py  the state that all commands share
ledger/        which worker has which task, and the index of tasks by state
tables/        what is stored beside the tasks
reads.py       reading a task and its status
upgrade/       the rules that only old log entries follow
"""
