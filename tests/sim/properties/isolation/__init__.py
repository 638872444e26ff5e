"""A model test of non-interference: no user reads or changes what their permissions do not cover.

Users with random permissions make random calls to a real member in virtual time, while root changes permissions,
passwords and users. After each step the test reads the whole state as root and compares what happened with its model.

    member.py         the member under test, and the calls that are made to it
    model.py          the access rules, written without any code of the product
    world.py          everything that one run knows
    key_requests.py   random requests about keys, leases, locks, elections and history
    task_requests.py  random requests about tasks, schedules and subscriptions
    admin_requests.py root's changes, and other users' attempts to make them
    reads.py          checks what a user has received
    writes.py         checks what a step has changed
    obligations.py    checks what the member must do in time, such as closing a stream
    run.py            the steps of one seed
"""
